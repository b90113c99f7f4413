---
# Runs the steps of the acceptance procedure (docs/admin/hardware.md) that need no hands.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: deploy

- name: Check that the procedure is safe
  hosts: burstbay_servers:burstbay_clients
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Plan
      ansible.builtin.import_role:
        name: burstbay.deploy.accept
        tasks_from: plan

- name: Test the hardware
  hosts: burstbay_servers:burstbay_clients
  gather_facts: false
  become: true
  tasks:
    - name: Steps 2 and 4
      ansible.builtin.include_role:
        name: burstbay.deploy.accept
        tasks_from: hardware
      when: not ansible_check_mode

- name: Deploy the servers
  hosts: burstbay_servers
  gather_facts: false
  become: true
  tasks:
    - name: Format and start
      ansible.builtin.include_role:
        name: burstbay.deploy.server
      when: not ansible_check_mode

- name: Test the cluster
  hosts: burstbay_servers:burstbay_clients
  gather_facts: false
  become: true
  tasks:
    - name: Steps 5 to 8, 10 and 13
      ansible.builtin.include_role:
        name: burstbay.deploy.accept
        tasks_from: cluster
      when: not ansible_check_mode
