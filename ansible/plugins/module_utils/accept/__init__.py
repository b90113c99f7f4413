"""The steps of the acceptance procedure in docs/admin/hardware.md, as one host runs them."""
