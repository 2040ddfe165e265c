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
  vars: {ignored: "{{ matriarch_accepted_warnings + ['binary-outdated', 'version-mismatch', 'synchronous-mode-unset'] }}"}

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
      ansible.builtin.systemd: {name: matriarch, state: restarted}
      when: inventory_hostname in outdated | intersect(witnesses)
      throttle: 1

# A cluster of an earlier release keeps its replication settings, which does not make its update a failure.
- ansible.builtin.import_tasks: wait.yml
  vars: {ignored: "{{ matriarch_accepted_warnings + ['synchronous-mode-unset'] }}"}

- name: Report replication settings that were never chosen
  ansible.builtin.debug: {msg: "{{ item.message }}. Hint: {{ item.hint }}"}
  loop: "{{ (matriarch_status.stdout | from_json).conditions | selectattr('code', '==', 'synchronous-mode-unset') | list }}"
  run_once: true
