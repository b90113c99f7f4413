---
# Upgrades the packages, and restarts one server at a time. Stops at the first failure.
- name: Validate the inventory
  ansible.builtin.import_playbook: validate.yml
  vars:
    bb_operation: upgrade

- name: Survey the hosts
  hosts: burstbay_servers:burstbay_clients
  gather_facts: false
  become: true
  tasks:
    - name: Survey
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: survey

# Only a new program can derive the token, which Prometheus needs from the first restart on.
- name: Install the packages on the first server
  hosts: burstbay_servers
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Install
      ansible.builtin.include_role:
        name: burstbay.deploy.server
        tasks_from: upgrade
      when: inventory_hostname == ansible_play_hosts[0]

- name: Update the monitoring
  hosts: burstbay_monitoring
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - burstbay.deploy.monitoring

- name: Upgrade the servers, one at a time
  hosts: burstbay_servers
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Install
      ansible.builtin.include_role:
        name: burstbay.deploy.server
        tasks_from: upgrade
      when: bb_upgrade is not defined

    # A cluster that is shut down stays so, for releases that must all start together.
    - name: Restart the server at full redundancy, and wait for full redundancy again
      burstbay.deploy.server:
        node: "{{ bb.server.node }}"
        state: current
        digest: "{{ bb.server.digest }}"
      when: bb_plan.running | length > 0

# A running mount keeps its old program, so that no job is interrupted.
- name: Upgrade the clients, and pin the key on all hosts
  hosts: burstbay_servers:burstbay_clients
  gather_facts: false
  become: true
  tasks:
    # New programs need the method `none` in bb.conf as soon as they are installed.
    - name: Write the configuration
      burstbay.deploy.files:
        files: "{{ bb.client.files }}"
      when: bb.server is none and bb_survey.config != 'absent'

    - name: Upgrade the packages
      burstbay.deploy.packages:
        wanted: "{{ bb.packages }}"
        upgrade: true
      when: bb.server is none and bb.install

    - name: Pin the servers' key
      ansible.builtin.import_role:
        name: burstbay.deploy.common
        tasks_from: pin
