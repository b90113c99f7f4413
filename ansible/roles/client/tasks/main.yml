---
- name: Check that the hosts are in burstbay_clients
  ansible.builtin.assert:
    that: ansible_play_hosts | difference(groups.burstbay_clients | default([])) | length == 0
    fail_msg: This role is only for hosts of the group burstbay_clients.
    quiet: true
  run_once: true

- name: Install keys and packages
  ansible.builtin.import_role:
    name: burstbay.deploy.common

- name: Write the configuration
  burstbay.deploy.files:
    directories: "{{ bb.client.directories }}"
    files: "{{ bb.client.files }}"

- name: Pin the servers' key
  ansible.builtin.import_role:
    name: burstbay.deploy.common
    tasks_from: pin

- name: Mount the buffer
  burstbay.deploy.mount:
    path: "{{ bb.mount_point }}"
    state: mounted
  when: bb.mount_point | length > 0
