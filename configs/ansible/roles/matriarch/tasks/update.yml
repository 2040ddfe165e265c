# The cluster reports what must be restarted, so a run completes the update that an interrupted one began.
- name: Wait until the daemons have noticed a new binary, which they check every 2 s
  ansible.builtin.wait_for: {timeout: 5}
  when: (matriarch_deb is changed or matriarch_rpm is changed) and not matriarch_is_new

- name: Wait for a procedure that is still running
  ansible.builtin.command: timeout {{ matriarch_timeout }} matriarch procedure watch
  changed_when: false
  failed_when: false
  run_once: true

- ansible.builtin.import_tasks: wait.yml
  vars: {ignored: "{{ matriarch_accepted_warnings + ['binary-outdated', 'version-mismatch', 'restart-pending', 'synchronous-mode-unset'] }}"}

- name: Restart what runs an old binary
  when: outdated != []
  vars:
    outdated: "{{ (matriarch_status.stdout | from_json).conditions | selectattr('code', '==', 'binary-outdated') | map(attribute='member') }}"
    witnesses: "{{ (matriarch_status.stdout | from_json).members | selectattr('role', '==', 'witness') | map(attribute='name') }}"
  block:
    - name: Run matriarch restart --rolling
      ansible.builtin.command: matriarch restart --rolling --force
      when: outdated | difference(witnesses) != []
      run_once: true

    - name: Restart the daemon of a witness
      ansible.builtin.systemd: {name: "{{ matriarch_service }}", state: restarted}
      when: inventory_hostname in outdated | intersect(witnesses)
      throttle: 1

- name: Apply matriarch_settings
  when: matriarch_settings != {}
  run_once: true
  vars: {member: "{{ matriarch_hosts | map('extract', hostvars, 'matriarch_node') | rejectattr('is_witness') | map(attribute='name') | first }}"}
  block:
    - name: Run matriarch edit-config
      ansible.builtin.command:
        cmd: matriarch edit-config --force --quiet --apply -
        stdin: "{{ matriarch_settings | to_json }}"
      delegate_to: "{{ member }}"
      register: matriarch_edit
      changed_when: "'Not changed' not in matriarch_edit.stdout"
      failed_when: false
      no_log: true

    - name: Report the error that no_log has hidden
      ansible.builtin.fail: {msg: "{{ matriarch_edit.stderr }}"}
      when: matriarch_edit.rc != 0

    # It awaits the members' reloads, and restarts only those that need it.
    - name: Run matriarch restart --rolling --pending
      ansible.builtin.command: matriarch restart --rolling --pending --force
      delegate_to: "{{ member }}"
      changed_when: matriarch_edit is changed

# A cluster of an earlier release keeps its replication settings, which does not make its update a failure.
- ansible.builtin.import_tasks: wait.yml
  vars: {ignored: "{{ matriarch_accepted_warnings + ['synchronous-mode-unset'] }}"}

- name: Report replication settings that were never chosen
  ansible.builtin.debug: {msg: "{{ item.message }}. Hint: {{ item.hint }}"}
  loop: "{{ (matriarch_status.stdout | from_json).conditions | selectattr('code', '==', 'synchronous-mode-unset') | list }}"
  run_once: true
