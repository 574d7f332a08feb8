# Global values shared by a parent chart. Not used by this chart.
global: {}

# For a parent chart with `condition: getvpn-crds.enabled`. Not used by this chart.
enabled: true

# Keep the CRDs, and therefore all groups, when the chart is uninstalled.
keep: true

# Annotations added to each CRD.
annotations: {}
