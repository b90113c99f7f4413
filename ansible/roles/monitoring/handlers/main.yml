---
- name: Reload Prometheus
  ansible.builtin.systemd:
    name: "{{ bb.prometheus_service }}"
    state: reloaded
  when: not ansible_check_mode

- name: Restart Grafana
  ansible.builtin.systemd:
    name: grafana-server.service
    state: restarted
  when: not ansible_check_mode
