# The controller's node files may be out of date, so those of a new machine are derived from a member's.
- name: Generate the files of {{ matriarch_replace }}
  run_once: true
  vars:
    node: "{{ hostvars[matriarch_replace].matriarch_node }}"
  block:
    - name: Pack the cluster's CA
      ansible.builtin.shell: tar -C {{ matriarch_directory | quote }} -cf - ca.key ca.crt certificate-names | base64
      register: matriarch_packed
      changed_when: false
      delegate_to: localhost
      become: false
      no_log: true

    - name: Run matriarch init on a member, in a temporary directory in memory
      ansible.builtin.shell:
        cmd: |
          set -e; dir=$(mktemp -d -p /dev/shm); trap 'rm -rf "$dir"' EXIT; trap 'exit 1' HUP INT TERM
          mkdir "$dir/files"; base64 -d | tar -C "$dir/files" -xof -
          matriarch init --output "$dir/files" --scope {{ matriarch_scope | quote }} --from {{ matriarch_home | quote }}/node.yml \
            {{ (matriarch_replace ~ '=' ~ node.address) | quote }} {{ '--witness ' ~ matriarch_replace | quote if node.is_witness else '' }} \
            {{ matriarch_replace_options | map('quote') | join(' ') }} >/dev/null
          tar -C "$dir/files" -cf "$dir/tar" {{ matriarch_replace | quote }}; base64 "$dir/tar"
        stdin: "{{ matriarch_packed.stdout }}"
      delegate_to: "{{ matriarch_sources | first }}"
      register: matriarch_init
      failed_when: false
      no_log: true

    - name: Report the error that no_log has hidden
      ansible.builtin.fail: {msg: "{{ matriarch_init.stderr }}"}
      when: matriarch_init.rc != 0

    - name: Store the files on the controller
      ansible.builtin.shell:
        cmd: |
          set -e; umask 077; cd {{ matriarch_directory | quote }}; rm -rf {{ matriarch_replace | quote }}; base64 -d | tar -xof -
        stdin: "{{ matriarch_init.stdout }}"
      delegate_to: localhost
      become: false
      no_log: true
