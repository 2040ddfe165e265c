# Changes nothing.
- name: Require all hosts and a package
  ansible.builtin.assert:
    that: matriarch_hosts | sort == ansible_play_batch | sort and matriarch_package | default('') is file
    fail_msg: >-
      the play must run on exactly these hosts at once: {{ matriarch_hosts | join(', ') }}, and matriarch_package must be a file.
      Hint: do not use --limit or serial, and start any host that is unreachable
    quiet: true
  run_once: true

# hostvars does not contain the role's defaults.
- name: Resolve each host's settings
  ansible.builtin.set_fact:
    matriarch_node: {address: "{{ matriarch_address }}", is_witness: "{{ matriarch_witness | bool }}"}

- name: Look for existing clusters
  ansible.builtin.shell: |
    [ ! -e /etc/matriarch/node.yml ] || echo node-file
    [ ! -e /etc/matriarch/ca.crt ] || echo "ca $(sha1sum </etc/matriarch/ca.crt | cut -c 1-40)"
    [ -z "$(ls -A /var/lib/matriarch)" ] || echo started
    find -H /var/lib/postgresql /var/lib/pgsql {{ matriarch_data_dir | quote }} -maxdepth 3 -name global -printf 'postgres %h\n'
    find /etc/postgresql -name postgresql.conf -printf 'postgres %h\n'
    pgrep -o -x 'postgres|postmaster' | sed 's/^/postgres process /'
  register: matriarch_found
  changed_when: false
  check_mode: false

- name: Look for the cluster's directory on the controller
  ansible.builtin.stat: {path: "{{ matriarch_directory }}/ca.crt"}
  register: matriarch_kept
  delegate_to: localhost
  become: false
  run_once: true

- name: Refuse a host that cannot be set up safely
  ansible.builtin.fail: {msg: "{{ refusal }}"}
  when: matriarch_is_new and refusal | trim != ''
  vars:
    postgres: "{{ matriarch_found.stdout_lines | select('match', 'postgres ') | map('replace', 'postgres ', '') | unique }}"
    cas: "{{ matriarch_found_anywhere | select('match', 'ca ') }}"
    refusal: >-
      {% if postgres %}{{ inventory_hostname }} has no node file, but has a PostgreSQL cluster: {{ postgres | join(', ') }}.
      Hint: restore /etc/matriarch if it was a member; otherwise see docs/from-patroni.md, or remove that cluster if it is not needed
      {% elif not matriarch_kept.stat.exists %}{% if matriarch_found_anywhere | select('match', 'node-file|ca |started') | list %}the cluster
      exists, but {{ matriarch_directory }} does not. Hint: restore that directory, or set matriarch_directory{% endif %}
      {% elif cas and 'ca ' ~ matriarch_kept.stat.checksum not in cas %}the CA in {{ matriarch_directory }} is not that of the nodes.
      Hint: set matriarch_directory to the directory of this cluster
      {% elif (matriarch_directory ~ '/' ~ inventory_hostname) is not directory
      or 'started' in matriarch_found_anywhere and inventory_hostname not in [matriarch_join] | flatten
      %}{{ inventory_hostname }} was added or reinstalled. Hint: generate its files in {{ matriarch_directory }} with `matriarch init --from`,
      and set matriarch_join={{ inventory_hostname }}; see docs/how-to/install-with-ansible.md#adding-or-replacing-a-node{% endif %}
