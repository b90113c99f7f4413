---
- name: Check the status (step 5)
  burstbay.deploy.accept:
    task: state
    arguments:
      node: "{{ bb.server.node }}"
      log: "{{ bb.log }}"
      data: "{{ bb.devices }}"
  when: bb.server is not none
  register: bb_result_state

- name: Measure the idle load (step 6)
  burstbay.deploy.accept:
    task: idle
    arguments:
      run: "{{ bb_accept.run }}"
  when: bb.server is not none
  register: bb_result_idle

- name: Write a tree (steps 7 and 8)
  burstbay.deploy.accept:
    task: write
    arguments:
      run: "{{ bb_accept.run }}"
      client: "{{ inventory_hostname }}"
  when: bb.client is not none
  register: bb_result_write

- name: Read another client's tree (steps 7 and 8)
  burstbay.deploy.accept:
    task: read
    arguments:
      run: "{{ bb_accept.run }}"
      writer: "{{ bb_accept.writers[inventory_hostname] }}"
      digest: "{{ hostvars[bb_accept.writers[inventory_hostname]].bb_result_write.digest | default('') }}"
  when: bb.client is not none
  register: bb_result_read

- name: Kill clients and a server (step 10)
  ansible.builtin.include_tasks: crash.yml
  when: "'process failure' not in bb_accept.skips and bb_accept.server in ansible_play_hosts"

- name: Sync and compare each client's tree (step 13)
  burstbay.deploy.accept:
    task: sync
    arguments:
      run: "{{ bb_accept.run }}"
      client: "{{ inventory_hostname }}"
      digest: "{{ bb_result_write.digest }}"
  delegate_to: "{{ bb_accept.server }}"
  when: bb.client is not none
  register: bb_result_sync

- name: Remove the test files
  burstbay.deploy.accept:
    task: clean
    arguments:
      run: "{{ bb_accept.run }}"
      node: "{{ bb.server.node }}"
  when: inventory_hostname == bb_accept.server
  register: bb_result_clean

- name: Write the report
  burstbay.deploy.accept_report:
  run_once: true
  register: bb_report

- name: Check that no step has failed
  ansible.builtin.assert:
    that: bb_report.problems | length == 0
    fail_msg: "Not passed: {{ bb_report.problems | join(', ') }}. The report is {{ bb_accept.report }}"
    success_msg: No step failed. The report is {{ bb_accept.report }}
  run_once: true
