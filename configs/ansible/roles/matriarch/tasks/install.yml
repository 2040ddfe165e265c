- name: Prevent the creation of Debian's own cluster
  ansible.builtin.lineinfile:
    {path: /etc/postgresql-common/createcluster.d/matriarch.conf, line: create_main_cluster = false, create: true, mode: "644"}
  when: matriarch_is_new and ansible_facts.pkg_mgr == 'apt'

- name: Install PostgreSQL
  ansible.builtin.package:
    name: "{{ [] if matriarch_witness | bool else matriarch_postgresql_packages + pgbouncer }}"
    update_cache: true
  vars: {pgbouncer: "{{ ['pgbouncer'] if '--pgbouncer' in matriarch_init_options else [] }}"}
  when: matriarch_is_new

- name: Copy the package
  ansible.builtin.copy: {src: "{{ matriarch_package }}", dest: "/var/cache/matriarch{{ matriarch_package | splitext | last }}", mode: "644"}
  register: matriarch_copy

- name: Install the deb
  ansible.builtin.apt: {deb: /var/cache/matriarch.deb, install_recommends: false}
  register: matriarch_deb
  when: ansible_facts.pkg_mgr == 'apt' and not (ansible_check_mode and matriarch_copy is changed)

- name: Install the rpm
  ansible.builtin.dnf: {name: /var/cache/matriarch.rpm, disable_gpg_check: true}
  register: matriarch_rpm
  when: ansible_facts.pkg_mgr != 'apt' and not (ansible_check_mode and matriarch_copy is changed)

# inspect.yml has verified that no host belongs to a cluster.
- name: Generate the cluster's files
  when: matriarch_is_new and not matriarch_kept.stat.exists
  run_once: true
  block:
    - name: Run matriarch init in a temporary directory in memory
      ansible.builtin.shell: |
        set -e; dir=$(mktemp -d -p /dev/shm); trap 'rm -rf "$dir"' EXIT; trap 'exit 1' HUP INT TERM
        matriarch init --output "$dir/files" --scope {{ matriarch_scope | quote }} --data-dir {{ matriarch_data_dir | quote }} \
          {% for host in matriarch_hosts %}{{ (host ~ '=' ~ hostvars[host].matriarch_node.address) | quote }} \
          {{ '--witness ' ~ host | quote if hostvars[host].matriarch_node.is_witness else '' }} {% endfor %} \
          {{ matriarch_init_options | map('quote') | join(' ') }} >/dev/null
        tar -C "$dir/files" -cf "$dir/tar" .; base64 "$dir/tar"
      register: matriarch_init
      failed_when: false
      no_log: true

    - name: Store the directory on the controller, atomically
      ansible.builtin.shell:
        cmd: |
          set -e; umask 077; dir={{ matriarch_directory | quote }}; mkdir -p "$dir"; rmdir "$dir"; new=$(mktemp -d "$dir.XXXXXX")
          base64 -d | tar -C "$new" -xof -; echo '*' >"$new/.gitignore"; sync; mv "$new" "$dir"
        stdin: "{{ matriarch_init.stdout }}"
      delegate_to: localhost
      become: false
      when: matriarch_init.rc == 0
      register: matriarch_store
      failed_when: false
      no_log: true

    - name: Report the error that no_log has hidden
      ansible.builtin.fail: {msg: "{{ matriarch_store.stderr | default(matriarch_init.stderr) }}"}
      when: matriarch_store.rc | default(1) != 0

- name: Set up a new node
  when: matriarch_is_new
  block:
    - name: Create the parent of the data directory
      ansible.builtin.command:
        argv: [install, -d, -o, postgres, -g, postgres, "{{ matriarch_data_dir | dirname }}"]
        creates: "{{ matriarch_data_dir | dirname }}"
      when: not matriarch_witness | bool

    - name: Create /etc/matriarch
      ansible.builtin.file: {path: /etc/matriarch, state: directory, owner: postgres, group: postgres, mode: "755"}

    # node.yml is last, because it marks the node as set up.
    - name: Copy the node's files
      ansible.builtin.copy:
        {src: "{{ item }}", dest: "/etc/matriarch/{{ item | basename }}", force: false, owner: postgres, group: postgres, mode: "600"}
      loop: "{{ files | reject('search', '/node.yml$') | list + files | select('search', '/node.yml$') | list }}"
      vars: {files: "{{ query('fileglob', matriarch_directory ~ '/' ~ inventory_hostname ~ '/*') if matriarch_is_new else [] }}"}
      diff: false

- name: Run matriarch check
  ansible.builtin.command: runuser -u postgres -- matriarch check /etc/matriarch/node.yml
  changed_when: false

- name: Start Matriarch
  ansible.builtin.systemd: {name: matriarch, enabled: true, state: started}

- name: Set up PgBouncer
  when: "'--pgbouncer' in matriarch_init_options and not matriarch_witness | bool"
  block:
    - name: Install the drop-in for PgBouncer's unit
      ansible.builtin.shell:
        cmd: install -D -m 644 /etc/matriarch/pgbouncer-systemd.conf {{ file }} && systemctl daemon-reload && systemctl stop pgbouncer
        creates: "{{ file }}"
      vars: {file: /etc/systemd/system/pgbouncer.service.d/matriarch.conf}

    - name: Start PgBouncer
      ansible.builtin.systemd: {name: pgbouncer, enabled: true, state: started}
