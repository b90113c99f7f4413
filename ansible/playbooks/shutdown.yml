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
  tasks:
    # A client that is down must not prevent the shutdown, as it would under any_errors_fatal.
    - name: Unmount, unless the mount is in use
      burstbay.deploy.mount:
        path: "{{ bb.mount_point }}"
        state: unmounted
      when: bb.unmount and bb.mount_point | length > 0
      ignore_unreachable: true
      ignore_errors: true
      register: bb_unmounted

    - name: Check that no client still has its mount
      ansible.builtin.assert:
        that: bb_mounted | length == 0
        fail_msg: No server was stopped, because the buffer is still mounted on {{ bb_mounted | join(', ') }}.
        quiet: true
      vars:
        bb_mounted: >-
          {{ ansible_play_hosts | map('extract', hostvars) | selectattr('bb_unmounted', 'failed')
             | rejectattr('bb_unmounted', 'unreachable') | map(attribute='inventory_hostname') | list }}
      run_once: true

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

    - name: Stop the cluster without failovers
      burstbay.deploy.stop:
        node: "{{ bb.server.node }}"
      when: "[inventory_hostname] == bb_plan.running[:1]"

    - name: Stop the servers
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: stopped
