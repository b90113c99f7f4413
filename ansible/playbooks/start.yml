---
# Starts the servers and the mounts of a deployed cluster.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: start

- name: Start the servers
  hosts: burstbay_servers
  gather_facts: false
  become: true
  tasks:
    # No server serves before a majority runs, so all start before any is waited for.
    - name: Start the servers
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: started

    - name: Wait until they serve
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: serving

- name: Mount the buffer
  hosts: burstbay_clients
  gather_facts: false
  become: true
  tasks:
    - name: Mount the buffer
      burstbay.deploy.mount:
        path: "{{ bb.mount_point }}"
        state: mounted
      when: bb.mount_point | length > 0
