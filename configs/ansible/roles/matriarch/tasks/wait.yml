# Waits until each host is a member, and reports no condition other than the warnings in `ignored`.
- name: Wait until the cluster is healthy
  ansible.builtin.command: matriarch status --json
  register: matriarch_status
  until: >-
    matriarch_status.rc in [0, 1] and matriarch_status.stdout != ''
    and inventory_hostname in (matriarch_status.stdout | from_json).members | map(attribute='name')
    and (matriarch_status.stdout | from_json).conditions | rejectattr('code', 'in', ignored) | list == []
  retries: "{{ matriarch_timeout | int // 3 }}"
  delay: 3
  changed_when: false
  failed_when: false # The task still fails when it has no retries left.
  ignore_errors: true

- name: "The cluster is not healthy. Hint: to accept a warning, add its code to matriarch_accepted_warnings"
  ansible.builtin.command: matriarch status
  failed_when: true
  when: matriarch_status is failed
