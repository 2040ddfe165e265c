# Changes nothing.
- name: Require all hosts and a package
  ansible.builtin.assert:
    that: matriarch_hosts | sort == ansible_play_batch | sort and matriarch_package | default('') is file
    fail_msg: >-
      the play must run on exactly these hosts at once: {{ matriarch_hosts | join(', ') }}, and matriarch_package must be a file.
      Hint: do not use --limit or serial, and start any host that is unreachable
    quiet: true
  run_once: true

# A further cluster shares its machines with other servers, so only its own data directory counts.
- name: Look for existing clusters
  ansible.builtin.shell: |
    home={{ matriarch_home | quote }}
    if [ -e "$home/node.yml" ]; then
      echo node-file
      tr -d "'\"" <"$home/node.yml" | awk '/^[a-z]/ { section = $1 } /^(scope|name):/ { print $1, $2 } /^postgresql:/ { print "has-data" }
        section == "raft:" && /^  self_addr:/ { sub(/:[0-9]+$/, "", $2); gsub(/[][]/, "", $2); print "address:", $2 }
        section == "postgresql:" && /^  data_dir:/ { sub(/^  data_dir: */, ""); sub(/ +#.*/, ""); print "data_dir:", $0 }'
    fi
    [ ! -e "$home/ansible-options" ] || echo "options: $(cat "$home/ansible-options")"
    [ ! -e "$home/ca.crt" ] || echo "ca $(sha1sum <"$home/ca.crt" | cut -c 1-40)"
    [ -z "$(ls -A /var/lib/matriarch{{ matriarch_suffix | quote }})" ] || echo started
    {% if not matriarch_is_further %}
    find -H /var/lib/postgresql /var/lib/pgsql -maxdepth 3 -name global -printf 'postgres %h\n'
    find /etc/postgresql -name postgresql.conf -printf 'postgres %h\n'
    pgrep -o -x 'postgres|postmaster' | sed 's/^/postgres process /'
    {% endif %}
    find -H {{ matriarch_data_dir | quote }} -maxdepth 3 -name global -printf 'postgres %h\n' || true
  register: matriarch_found
  changed_when: false
  check_mode: false

# hostvars does not contain the role's defaults.
- name: Resolve each host's settings
  ansible.builtin.set_fact:
    matriarch_node:
      name: "{{ inventory_hostname }}"
      address: "{{ matriarch_address }}"
      is_witness: "{{ matriarch_witness | bool }}"
      is_source: "{{ 'has-data' in matriarch_found.stdout_lines }}"

- name: Refuse variables that the role cannot apply to an existing node
  ansible.builtin.fail:
    msg: >-
      {{ matriarch_home }} on {{ inventory_hostname }} does not have {{ differing | join(', ') }}, and the role cannot change that.
      Hint: restore the variable, or see docs/how-to/install-with-ansible.md#changing-a-variable
  when: not matriarch_is_new and differing != []
  vars:
    found: "{{ matriarch_found.stdout_lines }}"
    has_options: "{{ found | select('match', 'options: ') | list != [] and not matriarch_accept_options | bool }}"
    wanted: >-
      {{ ['scope: ' ~ matriarch_scope, 'name: ' ~ inventory_hostname, 'address: ' ~ matriarch_address]
      + ([] if matriarch_witness | bool else ['data_dir: ' ~ matriarch_data_dir])
      + (['options: ' ~ matriarch_options | map('string') | list | to_json] if has_options else []) }}
    differing: "{{ wanted | reject('in', found) | list + (['the file of a witness'] if matriarch_witness | bool and 'has-data' in found else []) }}"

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
      Hint: restore {{ matriarch_home }} if it was a member; otherwise see docs/from-patroni.md, or remove that cluster if it is not needed
      {% elif not matriarch_kept.stat.exists %}{% if matriarch_found_anywhere | select('match', 'node-file|ca |started') | list %}the cluster
      exists, but {{ matriarch_directory }} does not. Hint: restore that directory, or set matriarch_directory{% endif %}
      {% elif cas and 'ca ' ~ matriarch_kept.stat.checksum not in cas %}the CA in {{ matriarch_directory }} is not that of the nodes.
      Hint: set matriarch_directory to the directory of this cluster
      {% elif inventory_hostname == matriarch_replace %}{% if matriarch_sources == [] %}no other host has a node file with data.
      Hint: see docs/how-to/recover-from-total-loss.md{% endif %}
      {% elif (matriarch_directory ~ '/' ~ inventory_hostname) is not directory
      or 'started' in matriarch_found_anywhere and inventory_hostname not in [matriarch_join] | flatten
      %}{{ inventory_hostname }} was added or reinstalled. Hint: set matriarch_replace={{ inventory_hostname }}; see docs/how-to/install-with-ansible.md#adding-or-replacing-a-node{% endif %}
