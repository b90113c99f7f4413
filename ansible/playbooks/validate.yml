---
# Validates the inventory. Connects to no host. Every other playbook starts with this one.
- name: Validate the inventory
  hosts: all
  gather_facts: false
  tasks:
    - name: Read the inventory
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: inventory
