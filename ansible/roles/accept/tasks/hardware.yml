---
- name: Install keys and packages
  ansible.builtin.import_role:
    name: burstbay.deploy.common

- name: Record the versions
  burstbay.deploy.accept:
    task: versions
  register: bb_result_versions

- name: Configure the servers
  ansible.builtin.import_role:
    name: burstbay.deploy.server
    tasks_from: prepare
  when: bb.server is not none and bb_plan.creates_cluster

# The client role would also mount the buffer, and so open it to users.
- name: Configure the clients
  burstbay.deploy.files:
    directories: "{{ bb.client.directories }}"
    files: "{{ bb.client.files }}"
  when: bb.client is not none

- name: Measure one link at a time (step 2)
  ansible.builtin.include_tasks: link.yml
  loop: "{{ bb_accept.links }}"
  loop_control:
    loop_var: bb_link
    label: "{{ bb_link.address }}"

- name: Measure the devices (step 4)
  burstbay.deploy.accept:
    task: devices
    arguments:
      log: "{{ bb.log }}"
      data: "{{ bb.devices }}"
  when: bb.server is not none and 'devices' not in bb_accept.skips
  register: bb_result_devices

# A failed format ends the playbook, and these results may explain it.
- name: Write the results so far to {{ bb_accept.report }}
  burstbay.deploy.accept_report:
  run_once: true
