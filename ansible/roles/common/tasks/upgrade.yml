---
# The configuration follows the packages at once, because old programs reject settings that new
# ones need. A second run writes the pin, once the last server has restarted.
- name: Upgrade the packages
  burstbay.deploy.packages:
    wanted: "{{ bb.packages }}"
    upgrade: true
  when: bb.install and bb_upgrade is not defined
  register: bb_upgrade

- name: Derive the configuration
  ansible.builtin.import_tasks: configuration.yml

- name: Write the configuration for these programs
  burstbay.deploy.files:
    files: "{{ (bb.server or bb.client).files }}"
  when: bb_survey.config != 'absent'
