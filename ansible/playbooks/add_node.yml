---
# Adds the host burstbay_node to a running cluster. No other server is changed.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: add_node

- name: Add the server
  hosts: "{{ burstbay_node | default('!all') }}"
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.server

- name: Update the monitoring
  hosts: burstbay_monitoring
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.monitoring
