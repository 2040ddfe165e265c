- name: Install or update the cluster
  any_errors_fatal: true
  vars:
    matriarch_hosts: "{{ groups[matriarch_group] }}"
    matriarch_found_anywhere: "{{ matriarch_hosts | map('extract', hostvars, ['matriarch_found', 'stdout_lines']) | flatten }}"
    matriarch_is_new: "{{ 'node-file' not in matriarch_found.stdout_lines }}"
    matriarch_is_further: "{{ matriarch_port_offset | int != 0 }}"
    matriarch_suffix: "{{ '-' ~ matriarch_scope if matriarch_is_further else '' }}"
    matriarch_home: /etc/matriarch{{ matriarch_suffix }}
    matriarch_service: matriarch{{ '@' ~ matriarch_scope if matriarch_is_further else '' }}
    matriarch_options: "{{ matriarch_init_options + (['--port-offset', matriarch_port_offset | string] if matriarch_is_further else []) }}"
    matriarch_has_pgbouncer: "{{ '--pgbouncer' in matriarch_init_options and not matriarch_witness | bool }}"
    # The hosts that are set up, and have data.
    matriarch_sources: "{{ matriarch_hosts | map('extract', hostvars, 'matriarch_node') | selectattr('is_source') | map(attribute='name') }}"
  environment:
    PATRONICTL_CONFIG_FILE: "{{ matriarch_home }}/node.yml"
  block:
    - ansible.builtin.import_tasks: inspect.yml
    - ansible.builtin.import_tasks: install.yml
      when: not (ansible_check_mode and matriarch_is_new)
    - ansible.builtin.import_tasks: update.yml
      when: not ansible_check_mode
