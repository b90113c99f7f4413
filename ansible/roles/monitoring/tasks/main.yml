---
- name: Check that the hosts are in burstbay_monitoring
  ansible.builtin.assert:
    that: ansible_play_hosts | difference(groups.burstbay_monitoring | default([])) | length == 0
    fail_msg: This role is only for hosts of the group burstbay_monitoring.
    quiet: true
  run_once: true

- name: Read the inventory
  ansible.builtin.include_role:
    name: burstbay.deploy.common
    tasks_from: inventory
  when: bb is not defined

- name: Look for Prometheus and Grafana
  ansible.builtin.stat:
    path: "{{ item }}"
    get_checksum: false
  loop:
    - "{{ bb.prometheus_config }}"
    - "{{ bb.grafana_provisioning }}"
  register: bb_found

- name: Install Prometheus
  burstbay.deploy.packages:
    wanted:
      names: ["{{ bb.prometheus_package }}"]
  when: bb.install and not bb_found.results[0].stat.exists
  register: bb_prometheus

- name: Write the targets and the alert rules
  burstbay.deploy.files:
    files:
      - path: "{{ bb_directory }}/targets.yml"
        content: "{{ [{'targets': bb_cluster.metrics.values() | list}] | to_nice_yaml }}"
      - path: "{{ bb_directory }}/burstbay-alerts.yml"
        content: "{{ lookup('ansible.builtin.file', 'burstbay-alerts.yml', rstrip=false) }}"
        validate: [promtool, check, rules]
  notify: Reload Prometheus

- name: Give Prometheus the token of the metrics
  ansible.builtin.include_tasks: token.yml
  when: bb_cluster.auth != 'none'

- name: Add the job to the configuration of Prometheus
  burstbay.deploy.prometheus_job:
    config: "{{ bb.prometheus_config }}"
    rules: "{{ bb_directory }}/burstbay-alerts.yml"
    targets: "{{ bb_directory }}/targets.yml"
    interval_seconds: "{{ bb.scrape_interval }}"
    credentials: "{{ bb_token_path }}"
    edit: "{{ bb.prometheus_edit }}"
  notify: Reload Prometheus

- name: Start Prometheus
  ansible.builtin.systemd:
    name: "{{ bb.prometheus_service }}"
    state: started
    enabled: true
  when: not (ansible_check_mode and bb_prometheus is changed)

- name: Provision Grafana
  ansible.builtin.include_tasks: grafana.yml
  when: bb_found.results[1].stat.exists
