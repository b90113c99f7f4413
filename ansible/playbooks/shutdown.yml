---
# Unmounts the clients, syncs all dirty data and stops the servers.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: shutdown

- name: Survey the hosts
  hosts: burstbay_servers
  gather_facts: false
  become: true
  tasks:
    - name: Survey
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: survey

- name: Unmount the buffer
  hosts: burstbay_clients
  gather_facts: false
  become: true
  any_errors_fatal: true
  ignore_unreachable: true
  tasks:
    - name: Unmount, unless the mount is in use
      burstbay.deploy.mount:
        path: "{{ bb.mount_point }}"
        state: unmounted
      when: bb.mount_point | length > 0

- name: Stop the servers
  hosts: burstbay_servers
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Sync all dirty data to the backing file system
      burstbay.deploy.flush:
        node: "{{ bb.server.node }}"
      when: bb.flush and [inventory_hostname] == bb_plan.running[:1]

    - name: Stop the servers
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: stopped
