---
- name: Create the user munge
  ansible.builtin.user:
    name: munge
    system: true
    home: /nonexistent
    create_home: false
    shell: /usr/sbin/nologin
  when:
    - bb_key.owner == 'munge'
    - "'munge' in bb_survey.fingerprints"
    - not bb_survey.has_munge_user

- name: Create the key {{ bb_key.path }}
  burstbay.deploy.key:
    path: "{{ bb_key.path }}"
    owner: "{{ bb_key.owner }}"
    random_bytes: "{{ bb_key.random_bytes }}"
  when:
    - bb_key.random_bytes is defined
    - inventory_hostname == bb_key.source

- name: Read the key {{ bb_key.path }}
  ansible.builtin.slurp:
    src: "{{ bb_key.path }}"
  delegate_to: "{{ bb_key.source | default(inventory_hostname) }}"
  run_once: true
  no_log: true
  when:
    - bb_key.source is defined
    - not ansible_check_mode
  register: bb_secret

- name: Install the key on the hosts that lack {{ bb_key.path }}
  burstbay.deploy.key:
    path: "{{ bb_key.path }}"
    owner: "{{ bb_key.owner }}"
    content: "{{ bb_secret.content | default(omit) }}"
    file: "{{ bb_key.file | default(omit) }}"
  no_log: true
  when: bb_survey.fingerprints.get(bb_key.name, '') is none
