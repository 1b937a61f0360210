"""The model of Raft for Spin."""
