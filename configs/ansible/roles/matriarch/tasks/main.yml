- name: Install or update the cluster
  any_errors_fatal: true
  vars:
    matriarch_hosts: "{{ groups[matriarch_group] }}"
    matriarch_found_anywhere: "{{ matriarch_hosts | map('extract', hostvars, ['matriarch_found', 'stdout_lines']) | flatten }}"
    matriarch_is_new: "{{ 'node-file' not in matriarch_found.stdout_lines }}"
  block:
    - ansible.builtin.import_tasks: inspect.yml
    - ansible.builtin.import_tasks: install.yml
      when: not (ansible_check_mode and matriarch_is_new)
    - ansible.builtin.import_tasks: update.yml
      when: not ansible_check_mode
