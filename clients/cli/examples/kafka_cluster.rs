//! Runs krafka's simulated cluster for `make torture`. Unlike librdkafka's mock, it hides aborted
//! transactions from consumers and fences producers.
//!
//! The argument is Kafka's `transaction.version`, 1 or 2. The program prints its bootstrap servers,
//! and runs until its standard input ends.

use std::error::Error;
use std::io;

use krafka::testing::FakeBroker;

fn main() -> Result<(), Box<dyn Error>> {
    let version = std::env::args()
        .nth(1)
        .ok_or("usage: kafka_cluster TRANSACTION_VERSION")?
        .parse()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let cluster = runtime.block_on(FakeBroker::start_cluster(3))?;
    cluster.set_transaction_version(version);
    println!("{}", cluster.bootstrap_servers());
    io::read_to_string(io::stdin())?;
    Ok(())
}
