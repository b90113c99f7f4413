---
# Adds the new devices of the host burstbay_node, and removes its failed and unlisted ones.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: replace_device

- name: Replace the devices
  hosts: "{{ burstbay_node | default('!all') }}"
  gather_facts: false
  become: true
  tasks:
    - name: Survey
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: survey

    - name: Find the key to pin
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: pin

    - name: Derive the configuration
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: configuration

    - name: Create the directories of device files, and the key file that bb.conf names
      burstbay.deploy.files:
        directories: "{{ bb.server.directories }}"
        files: "{{ bb.server.files | selectattr('path', 'eq', '/etc/burstbay/server.pub') | list }}"

    - name: Add the new devices, and move or rebuild the blocks of the old ones
      burstbay.deploy.devices:
        node: "{{ bb.server.node }}"
        devices: "{{ bb.devices }}"
        config: "{{ bb.server.config }}"
        remove: true
