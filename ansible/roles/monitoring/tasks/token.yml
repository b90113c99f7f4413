---
# All servers have the same token. Three are asked, because some may be down.
- name: Derive the token of the metrics
  burstbay.deploy.monitoring_token:
  loop: "{{ ((bb_prepared_servers + bb_cluster.listen | list) | unique | list)[:3] }}"
  delegate_to: "{{ item }}"
  ignore_unreachable: true
  no_log: true
  register: bb_tokens

- name: Install the token
  block:
    - name: Write the token
      burstbay.deploy.token_file:
        path: "{{ bb_directory }}/token"
        token: "{{ bb_tokens.results | selectattr('token', 'defined') | map(attribute='token') | first | default(omit) }}"
        service: "{{ bb.prometheus_service }}"
        owner: "{{ bb.prometheus_user or omit }}"
      no_log: true
      register: bb_token_file
  rescue:
    - name: Show the reason that no_log has hidden
      ansible.builtin.fail:
        msg: "{{ bb_token_file.msg | default('The token cannot be written.') }}"

# Servers of release 0.5 need no token. Check mode has deployed no server.
- name: Check that Prometheus has the token
  ansible.builtin.assert:
    that: bb_token_file.exists or ansible_check_mode or bb_tokens.results | selectattr('is_old', 'defined') | list | length > 0
    fail_msg: >-
      No server has supplied the token of the metrics:
      {{ bb_tokens.results | map(attribute='problem', default='unreachable') | unique | join('; ') }}
    quiet: true
