//! The integration tests of this crate, linked into one binary.

mod capture_in_hosts;
mod cluster_io;
mod crash;
mod faults;
mod faults_of_large;
mod faults_of_many_writers;
mod faults_of_several;
mod hosts;
mod linearizable;
mod lost_writes;
mod many_stores;
mod many_writers;
mod oracle;
mod past;
mod read_only;
