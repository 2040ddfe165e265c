- name: Prevent the creation of Debian's own cluster
  ansible.builtin.lineinfile:
    {path: /etc/postgresql-common/createcluster.d/matriarch.conf, line: create_main_cluster = false, create: true, mode: "644"}
  when: matriarch_is_new and ansible_facts.pkg_mgr == 'apt'

- name: Require a PgBouncer that can start
  when: matriarch_is_new and matriarch_has_pgbouncer
  block:
    - name: Find its version
      ansible.builtin.shell: |
        {
          if command -v pgbouncer >/dev/null; then pgbouncer --version
          elif command -v apt-get >/dev/null; then apt-get update >/dev/null; LC_ALL=C apt-cache policy pgbouncer | grep Candidate:
          else dnf -q repoquery --latest-limit 1 --queryformat '%{version}' pgbouncer; fi
        } | grep -oE '[0-9]+\.[0-9]+' | sed -n 1p
      register: matriarch_pgbouncer
      changed_when: false

    - name: Refuse an old one
      ansible.builtin.fail:
        msg: >-
          PgBouncer 1.22 or later is required, but {{ inventory_hostname }} has {{ matriarch_pgbouncer.stdout or 'none' }}.
          Hint: add the PostgreSQL project's package repository, or omit --pgbouncer
      when: (matriarch_pgbouncer.stdout or '0') is version('1.22', '<')

- name: Install PostgreSQL
  ansible.builtin.package:
    name: "{{ [] if matriarch_witness | bool else matriarch_postgresql_packages + pgbouncer }}"
    update_cache: true
  vars: {pgbouncer: "{{ ['pgbouncer'] if matriarch_has_pgbouncer else [] }}"}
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
          {{ matriarch_options | map('quote') | join(' ') }} >/dev/null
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

- ansible.builtin.import_tasks: replace.yml
  when: matriarch_replace in matriarch_hosts and 'node-file' not in hostvars[matriarch_replace].matriarch_found.stdout_lines

- name: Set up a new node
  when: matriarch_is_new
  block:
    - name: Create the parent of the data directory
      ansible.builtin.command:
        argv: [install, -d, -o, postgres, -g, postgres, "{{ matriarch_data_dir | dirname }}"]
        creates: "{{ matriarch_data_dir | dirname }}"
      when: not matriarch_witness | bool

    - name: Create the directory of the node's files
      ansible.builtin.file: {path: "{{ matriarch_home }}", state: directory, owner: postgres, group: postgres, mode: "755"}

    - name: Take PgBouncer's files from a member, where they may have been edited
      when: matriarch_has_pgbouncer and matriarch_sources != []
      no_log: true
      block:
        - name: Read them
          ansible.builtin.shell: cd {{ matriarch_home | quote }} && tar -cf - pgbouncer* | base64
          delegate_to: "{{ matriarch_sources | first | default(inventory_hostname) }}"
          register: matriarch_pgbouncer_files
          changed_when: false

        - name: Write them
          ansible.builtin.shell:
            cmd: set -e; cd {{ matriarch_home | quote }}; base64 -d | tar -xf -; chown postgres:postgres pgbouncer*
            stdin: "{{ matriarch_pgbouncer_files.stdout }}"

    # node.yml is last, because it marks the node as set up.
    - name: Copy the node's files
      ansible.builtin.copy:
        {src: "{{ item }}", dest: "{{ matriarch_home }}/{{ item | basename }}", force: false, owner: postgres, group: postgres, mode: "600"}
      loop: "{{ files | reject('search', '/node.yml$') | list + files | select('search', '/node.yml$') | list }}"
      vars: {files: "{{ query('fileglob', matriarch_directory ~ '/' ~ inventory_hostname ~ '/*') if matriarch_is_new else [] }}"}
      diff: false

- name: Record the options of init
  ansible.builtin.copy:
    {content: "{{ matriarch_options | map('string') | list | to_json }}\n", dest: "{{ matriarch_home }}/ansible-options", owner: postgres, mode: "600"}

- name: Run matriarch check
  ansible.builtin.command:
    argv: [runuser, -u, postgres, --, matriarch, check, "{{ matriarch_home }}/node.yml"]
  changed_when: false

- name: Start Matriarch
  ansible.builtin.systemd: {name: "{{ matriarch_service }}", enabled: true, state: started}

- name: Set up PgBouncer
  when: matriarch_has_pgbouncer
  block:
    - name: Install its unit, or the drop-in for the package's
      ansible.builtin.shell:
        cmd: >-
          install -D -m 644 {{ matriarch_home | quote }}/pgbouncer-systemd.conf {{ file | quote }}
          && systemctl daemon-reload && systemctl stop pgbouncer{{ matriarch_suffix | quote }}
        creates: "{{ file }}"
      vars: {file: "/etc/systemd/system/pgbouncer{{ matriarch_suffix }}.service{{ '' if matriarch_is_further else '.d/matriarch.conf' }}"}

    - name: Start PgBouncer
      ansible.builtin.systemd: {name: "pgbouncer{{ matriarch_suffix }}", enabled: true, state: started}
