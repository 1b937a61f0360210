"""Which member a start serves, whatever the directories hold."""
