//! What the binary does: its output and exit codes, work on files of stopped members, and what earlier
//! releases did.

mod access;
mod apply;
mod architecture;
mod backup_record;
mod backups;
mod binary;
mod dev;
mod empty_starts;
mod exports;
mod failovers;
mod forced;
mod hosts;
mod init;
mod outages;
mod outvoted;
mod places;
mod printing;
mod releases;
mod restore;
mod revoke;
mod root_password;
mod second_name;
mod secrets;
mod starts;
mod stored;
mod supervisors;
mod survivors;
mod tenants;
mod unsafe_keys;
mod waiting;
mod workspace;
