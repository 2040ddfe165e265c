# The hosts of one cluster; their names become the members' names. See docs/how-to/install-with-ansible.md.
matriarch:
  hosts:
    node1: {ansible_host: 10.0.0.11}
    node2: {ansible_host: 10.0.0.12}
    node3: {ansible_host: 10.0.0.13}
  vars:
    ansible_user: root
    matriarch_init_options: []   # such as [--vip, 10.0.0.100/24]
