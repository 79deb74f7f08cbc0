"""The lifecycle of ``orchd``: joining and leaving a cluster, certificates, and the processes it starts."""
