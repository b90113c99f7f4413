---
# These tasks follow bb.conf, whose earlier text may have the method `none`, which excludes a pin.
- name: Derive the servers' public key
  burstbay.deploy.identity:
  when: bb.server is not none
  register: bb_identity

- name: Decide whether the hosts can pin it
  burstbay.deploy.pin:
    cluster: "{{ bb_cluster }}"
    surveyed: "{{ bb_plan.identities }}"
  run_once: true
  register: bb_pin

- name: Write or remove the pin
  burstbay.deploy.files:
    files:
      - path: /etc/burstbay/server.pub
        content: "{{ bb_pin.content }}"
        public: true
