---
- name: Write the data source and the dashboard provider
  burstbay.deploy.files:
    files:
      - path: "{{ bb.grafana_provisioning }}/datasources/burstbay.yml"
        content: "{{ bb_datasource | to_nice_yaml }}"
      - path: "{{ bb.grafana_provisioning }}/dashboards/burstbay.yml"
        content: "{{ bb_provider | to_nice_yaml }}"
  vars:
    bb_datasource:
      apiVersion: 1
      datasources:
        - name: Burstbay
          uid: burstbay
          type: prometheus
          access: proxy
          url: "{{ bb.prometheus_url }}"
          jsonData:
            timeInterval: "{{ bb.scrape_interval }}s"
    bb_provider:
      apiVersion: 1
      providers:
        - name: Burstbay
          type: file
          options:
            path: "{{ bb.grafana_provisioning }}/dashboards/burstbay"
  notify: Restart Grafana

# Grafana notices a change of this file by itself.
- name: Copy the dashboard
  ansible.builtin.copy:
    src: burstbay-dashboard.json
    dest: "{{ bb.grafana_provisioning }}/dashboards/burstbay/"
    mode: "0644"
    directory_mode: "0755"
