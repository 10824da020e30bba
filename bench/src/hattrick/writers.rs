//! The clients that write: HATtrick's mix of new orders with their payments (96 %) and questions
//! for a customer's orders.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use maniac_sql_tests::dice::Dice;
use rusqlite::{Connection, Transaction, TransactionBehavior, params};

use super::data::Size;
use crate::Outcome;

pub struct Writer {
    pub connection: Connection,
    pub number: i64,
    pub dice: Dice,
    pub size: Size,
    /// When each of its transactions was committed, in nanoseconds since 1970.
    pub commits: Vec<u64>,
}

impl Writer {
    /// Commits without pause. `orders` is the key of the last order of all writers.
    pub fn work(&mut self, time: Duration, orders: &AtomicU64) -> Outcome<()> {
        let start = Instant::now();
        while start.elapsed() < time {
            if self.dice.chance(96) {
                let order = orders.fetch_add(1, Ordering::Relaxed) + 1;
                self.commit(|writer, transaction| writer.new_order(transaction, order))?;
                self.commit(|writer, transaction| writer.payment(transaction, order))?;
            } else {
                self.commit(|writer, transaction| writer.count_orders(transaction))?;
            }
        }
        Ok(())
    }

    fn commit(&mut self, work: impl FnOnce(&mut Work<'_>, &Transaction<'_>) -> rusqlite::Result<()>) -> Outcome<()> {
        let transaction = self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        work(&mut Work { dice: &mut self.dice, size: self.size }, &transaction)?;
        let number = self.commits.len() as i64 + 1;
        transaction.prepare_cached("UPDATE freshness SET txn = ? WHERE client = ?")?.execute([number, self.number])?;
        transaction.commit()?;
        self.commits.push(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos() as u64);
        Ok(())
    }
}

struct Work<'w> {
    dice: &'w mut Dice,
    size: Size,
}

impl Work<'_> {
    fn any(&mut self, limit: u64) -> i64 {
        self.dice.below(limit) as i64
    }

    fn customer(&mut self, transaction: &Transaction<'_>) -> rusqlite::Result<i64> {
        let name = format!("Customer#{:09}", 1 + self.any(self.size.customers));
        transaction
            .prepare_cached("SELECT c_custkey FROM customer WHERE c_name = ?")?
            .query_row([name], |row| row.get(0))
    }

    fn new_order(&mut self, transaction: &Transaction<'_>, order: u64) -> rusqlite::Result<()> {
        let customer = self.customer(transaction)?;
        let mut price = transaction.prepare_cached("SELECT p_price FROM part WHERE p_partkey = ?")?;
        let mut supplier = transaction.prepare_cached("SELECT s_suppkey FROM supplier WHERE s_name = ?")?;
        let mut date = transaction.prepare_cached("SELECT d_datekey FROM dates WHERE d_date = ?")?;
        let mut insert = transaction.prepare_cached(
            "INSERT INTO lineorder VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?6, ?15)",
        )?;
        for line in 1..=1 + self.any(7) {
            let part = 1 + self.any(self.size.parts);
            let price: i64 = price.query_row([part], |row| row.get(0))?;
            let name = format!("Supplier#{:09}", 1 + self.any(self.size.suppliers));
            let supplier: i64 = supplier.query_row([name], |row| row.get(0))?;
            let day = format!("{}-{:02}-{:02}", 1992 + self.any(7), 1 + self.any(12), 1 + self.any(28));
            let date: i64 = date.query_row([day], |row| row.get(0))?;
            let (quantity, discount) = (1 + self.any(50), self.any(11));
            let total = quantity * price;
            insert.execute(params![
                order as i64,
                line,
                customer,
                part,
                supplier,
                date,
                format!("priority {}", self.any(5)),
                self.any(2),
                quantity,
                total,
                discount,
                total * (100 - discount) / 100,
                100 + self.any(100_000),
                self.any(9),
                format!("mode {}", self.any(7)),
            ])?;
        }
        Ok(())
    }

    fn payment(&mut self, transaction: &Transaction<'_>, order: u64) -> rusqlite::Result<()> {
        let (customer, supplier) = (1 + self.any(self.size.customers), 1 + self.any(self.size.suppliers));
        let amount = 100 + self.any(10_495_000);
        transaction
            .prepare_cached("UPDATE customer SET c_paymentcnt = c_paymentcnt + 1 WHERE c_custkey = ?")?
            .execute([customer])?;
        transaction
            .prepare_cached("UPDATE supplier SET s_ytd = s_ytd + ? WHERE s_suppkey = ?")?
            .execute([amount, supplier])?;
        transaction.prepare_cached("INSERT INTO history VALUES (?, ?, ?)")?.execute([
            order as i64,
            customer,
            amount,
        ])?;
        Ok(())
    }

    fn count_orders(&mut self, transaction: &Transaction<'_>) -> rusqlite::Result<()> {
        let customer = self.customer(transaction)?;
        transaction
            .prepare_cached("SELECT count(DISTINCT lo_orderkey) FROM lineorder WHERE lo_custkey = ?")?
            .query_row([customer], |row| row.get::<_, i64>(0))?;
        Ok(())
    }
}
