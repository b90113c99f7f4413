---
burstbay_auth: munge

# The hosts install Burstbay from their repositories. To use the output of `./x dist` instead:
# burstbay_package_directory: /srv/burstbay/dist

# The hosts keep their munge key, and a host without one receives a copy. To supply it instead:
# burstbay_munge_key_file: "{{ inventory_dir }}/munge.key"
