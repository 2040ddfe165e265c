# See docs/how-to/install-with-ansible.md. matriarch_package, the deb or rpm file on the controller, has no default.
matriarch_group: matriarch
matriarch_scope: cluster1
matriarch_directory: "{{ inventory_dir }}/{{ matriarch_scope }}"
matriarch_address: "{{ ansible_host | default(inventory_hostname) }}"
matriarch_witness: false
matriarch_init_options: []
matriarch_data_dir: "/var/lib/{{ 'postgresql' if ansible_facts.pkg_mgr == 'apt' else 'pgsql' }}/{{ matriarch_scope }}"
matriarch_postgresql_packages: "{{ ['postgresql', 'pgbackrest'] if ansible_facts.pkg_mgr == 'apt' else ['postgresql-server', 'postgresql-contrib'] }}"
matriarch_port_offset: 0
matriarch_settings: {}
matriarch_join: []
matriarch_replace: ""
matriarch_replace_options: []
matriarch_accept_options: false
matriarch_accepted_warnings: []
matriarch_timeout: 300
