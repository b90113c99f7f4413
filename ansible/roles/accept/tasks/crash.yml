---
- name: Start two copies, and kill one
  burstbay.deploy.accept:
    task: survive
    arguments:
      run: "{{ bb_accept.run }}"
      client: "{{ inventory_hostname }}"
  async: "{{ 4 * bb_accept.run.timeout }}"
  poll: 0
  when: bb.client is not none and bb_result_write.digest is not none
  register: bb_copy

- name: Kill a server, and wait for its restart
  burstbay.deploy.accept:
    task: crash
    arguments:
      run: "{{ bb_accept.run }}"
      node: "{{ bb.server.node }}"
      clients: >-
        {{ ansible_play_hosts | map('extract', hostvars) | rejectattr('bb_copy', 'skipped')
           | map(attribute='inventory_hostname') | list }}
  when: inventory_hostname == bb_accept.server
  register: bb_result_crash

- name: End the other copy
  ansible.builtin.file:
    path: "{{ bb_accept.run.stop_file }}"
    state: touch
    mode: "0600"
  when: bb_copy is not skipped

- name: Wait until it is verified
  ansible.builtin.async_status:
    jid: "{{ bb_copy.ansible_job_id }}"
  until: bb_result_copy is finished
  retries: "{{ bb_accept.run.timeout }}"
  delay: 2
  when: bb_copy is not skipped
  register: bb_result_copy
