apiVersion: v2
name: nezha
description: A replicated key-value store that writes every value once
# The version of the chart. The image in values.yaml determines the version of Nezha.
version: 0.5.0
