---
# Creates the cluster, or brings an existing one in line with the inventory.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: deploy

- name: Survey the hosts
  hosts: burstbay_servers:burstbay_clients
  gather_facts: false
  become: true
  tasks:
    - name: Survey
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: survey

    # A mount that has stayed up needs munge as soon as the first server starts with it.
    - name: Set up munge on all hosts first
      ansible.builtin.include_role:
        name: burstbay.deploy.common
      when: bb_plan.enables_munge

- name: Deploy the servers
  hosts: burstbay_servers
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.server

- name: Deploy the clients
  hosts: burstbay_clients
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.client

- name: Deploy the monitoring
  hosts: burstbay_monitoring
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.monitoring

- name: Connect Slurm
  hosts: burstbay_slurm
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.slurm
