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

    - name: Create the directories of device files
      burstbay.deploy.files:
        directories: "{{ bb.server.directories }}"
        files: []

    - name: Add the new devices, and move or rebuild the blocks of the old ones
      burstbay.deploy.devices:
        node: "{{ bb.server.node }}"
        devices: "{{ bb.devices }}"
        config: "{{ bb.server.config }}"
        remove: true
