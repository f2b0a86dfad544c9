//! Tests with real directories, stock restic and a real S3 server.

mod any_damage;
mod backups;
mod damage;
mod fixture;
mod pruning;
mod s3;
mod storage_faults;
