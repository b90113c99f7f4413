---
- name: Check that the hosts are in burstbay_servers
  ansible.builtin.assert:
    that: ansible_play_hosts | difference(groups.burstbay_servers | default([])) | length == 0
    fail_msg: This role is only for hosts of the group burstbay_servers.
    quiet: true
  run_once: true

- name: Install keys and packages
  ansible.builtin.import_role:
    name: burstbay.deploy.common

- name: Prepare the host
  ansible.builtin.import_tasks: prepare.yml

- name: Pin the servers' key
  ansible.builtin.import_role:
    name: burstbay.deploy.common
    tasks_from: pin

- name: Create the cluster
  ansible.builtin.include_tasks: create.yml
  when: bb_plan.creates_cluster

- name: Start the formatted servers
  burstbay.deploy.server:
    node: "{{ bb.server.node }}"
    state: started
    digest: "{{ bb.server.digest }}"
  when: bb_is_member
  register: bb_started

- name: Wait until they serve
  burstbay.deploy.server:
    node: "{{ bb.server.node }}"
    state: serving
  when: bb_is_member and not bb_started.was_serving

- name: Join the new servers
  ansible.builtin.include_tasks: join.yml
  when: not bb_is_member

- name: Apply the log level
  burstbay.deploy.server:
    node: "{{ bb.server.node }}"
    state: reloaded
  when:
    - bb_started.was_serving | default(false) and not bb_started.outdated
    - "'/etc/burstbay/bb.conf' in bb_files.paths"

# The survey knows the devices only of a server that was already running.
- name: Add the new devices
  burstbay.deploy.devices:
    node: "{{ bb.server.node }}"
    devices: "{{ bb.devices }}"
    config: "{{ bb.server.config }}"
    remove: false
  when:
    - bb_prepared.formatted
    - bb_survey.server.new_devices | length > 0 or not (bb_started.was_serving or ansible_check_mode)

- name: Restart the servers whose settings have changed, one at a time
  ansible.builtin.include_tasks: restart.yml
  loop: >-
    {{ ansible_play_hosts | map('extract', hostvars)
       | selectattr('bb_started.outdated', 'defined') | selectattr('bb_started.outdated')
       | map(attribute='inventory_hostname') | list }}
  loop_control:
    loop_var: bb_host
  when: inventory_hostname == ansible_play_hosts[0]

- name: Set the quotas
  burstbay.deploy.quotas:
    node: "{{ bb.server.node }}"
    quotas: "{{ bb.server.quotas }}"
  when:
    - bb.quotas is not none and inventory_hostname == ansible_play_hosts[0]
    - bb_started.was_serving | default(false) or not ansible_check_mode

- name: Set the QoS rules
  burstbay.deploy.qos_rules:
    node: "{{ bb.server.node }}"
    rules: "{{ bb.server.qos_rules }}"
    bfs_path: "{{ bb.bfs_path }}"
  when:
    - bb.qos_rules is not none and inventory_hostname == ansible_play_hosts[0]
    - bb_started.was_serving | default(false) or not ansible_check_mode
