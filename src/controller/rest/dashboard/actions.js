// Buttons that change something in the cluster.
