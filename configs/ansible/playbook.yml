- name: Install or update a Matriarch cluster
  hosts: matriarch
  become: true
  roles: [matriarch]
