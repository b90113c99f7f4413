---
# Connects Slurm to a cluster that is already deployed. deploy.yml does this too.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: deploy

- name: Connect Slurm
  hosts: burstbay_slurm
  gather_facts: false
  become: true
  roles:
    - burstbay.deploy.slurm
