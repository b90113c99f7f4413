---
# Upgrades the packages, and restarts one server at a time. Stops at the first failure.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: upgrade

- name: Survey the hosts
  hosts: burstbay_servers
  gather_facts: false
  become: true
  tasks:
    - name: Survey
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: survey

- name: Upgrade the servers, one at a time
  hosts: burstbay_servers
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Upgrade the packages
      burstbay.deploy.packages:
        wanted: "{{ bb.packages }}"
        upgrade: true
      when: bb.install

    # A cluster that is shut down stays so, for releases that must all start together.
    - name: Restart the server at full redundancy, and wait for full redundancy again
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: current
      when: bb_plan.running | length > 0

# A running mount keeps its old program, so that no job is interrupted.
- name: Upgrade the clients
  hosts: burstbay_clients:!burstbay_servers
  gather_facts: false
  become: true
  tasks:
    - name: Upgrade the packages
      burstbay.deploy.packages:
        wanted: "{{ bb.packages }}"
        upgrade: true
      when: bb.install
