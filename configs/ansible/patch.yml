# See docs/how-to/install-with-ansible.md. The first failure ends the play, and leaves that machine drained.
- name: Patch and reboot one machine after the other
  hosts: "{{ matriarch_group | default('matriarch') }}"
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Find the members on this machine
      ansible.builtin.shell: |
        for file in /etc/matriarch/node.yml /etc/matriarch-*/node.yml; do [ ! -e "$file" ] || echo "$file"; done
      register: matriarch_files
      changed_when: false
      check_mode: false
      failed_when: matriarch_files.stdout == ''

    - name: Drain them
      ansible.builtin.command:
        argv: [matriarch, -c, "{{ item }}", drain, "{{ inventory_hostname }}", --wait]
      loop: "{{ matriarch_files.stdout_lines }}"

    - name: Install the updates with apt
      ansible.builtin.apt: {update_cache: true, upgrade: safe}
      when: ansible_facts.pkg_mgr == 'apt'

    - name: Install the updates with dnf
      ansible.builtin.dnf: {name: "*", state: latest}
      when: ansible_facts.pkg_mgr != 'apt'

    - name: Reboot
      ansible.builtin.reboot:

    # The daemon may still be starting.
    - name: Wait until the cluster can rely on them again
      ansible.builtin.command:
        argv: [matriarch, -c, "{{ item }}", undrain, "{{ inventory_hostname }}"]
      loop: "{{ matriarch_files.stdout_lines }}"
      register: matriarch_undrain
      until: matriarch_undrain.rc == 0
      retries: 10
      delay: 3
