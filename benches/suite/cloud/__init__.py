"""Nezha and etcd on the emulated disks and links of a cloud."""
