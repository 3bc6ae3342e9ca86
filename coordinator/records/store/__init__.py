"""The cluster's shared state: JSON documents and holds, in the state directory, etcd or Kubernetes.

The store says what should be, and the nodes say what is: no key, and no expired hold, proves a death.
A running job never needs the store.
"""
