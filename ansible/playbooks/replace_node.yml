---
# Joins the host burstbay_node, whose devices are blank, and ejects the node that it replaces.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: replace_node

- name: Replace the server
  hosts: "{{ burstbay_node | default('!all') }}"
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.server
  post_tasks:
    - name: Eject the old node, and wait for the rebuild
      burstbay.deploy.eject:
        node: "{{ bb.server.node }}"
        old_address: "{{ bb_cluster.old_address }}"
      when: bb_prepared.formatted or not ansible_check_mode

    - name: Wait until the new node has its share of the metadata
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: joined

- name: Update the monitoring
  hosts: burstbay_monitoring
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.monitoring
