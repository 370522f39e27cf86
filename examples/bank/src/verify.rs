//! The account's only client. It makes deposits, and checks every balance that it is told.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use crate::REPLICAS;
use crate::message::{self, Message, Operation};

const DEPOSITS: u64 = 30;
const AMOUNT: u64 = 10;
/// The pause before each deposit, which spreads the run over 12 seconds.
const INTERVAL: Duration = Duration::from_millis(400);
/// The client looks for a response after each of these pauses, in milliseconds, and then times out.
/// On WASI, a UDP socket has no read timeout.
const PAUSES: [u64; 5] = [10, 20, 40, 80, 250];

struct Client {
    socket: UdpSocket,
    /// The ID of the current request. A response with another ID is late or a duplicate.
    id: u64,
}

pub fn run() -> Result<(), Box<dyn Error>> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_nonblocking(true)?;
    let mut client = Client { socket, id: 0 };

    for replica in REPLICAS {
        println!("waiting for {replica}");
        client.id += 1;
        while client.attempt(Operation::Read, replica)?.is_none() {}
    }
    // The account may have deposits from an earlier run of the Job.
    let earlier = client.request(Operation::Read, 0)? / AMOUNT;

    for number in earlier + 1..=earlier + DEPOSITS {
        thread::sleep(INTERVAL);
        let expected = number * AMOUNT;
        let deposit = Operation::Deposit {
            number,
            amount: AMOUNT,
        };
        // The replicas take turns. The one that took the previous deposit must see this one too.
        let turn = number as usize;
        check(client.request(deposit, turn)?, expected)?;
        check(client.request(Operation::Read, turn - 1)?, expected)?;
    }
    println!("the balance was correct after each of {DEPOSITS} deposits");
    Ok(())
}

fn check(balance: u64, expected: u64) -> Result<(), Box<dyn Error>> {
    if balance != expected {
        return Err(format!("balance is {balance}, expected {expected}").into());
    }
    Ok(())
}

impl Client {
    /// Asks one replica after another, beginning with the one whose turn it is, until a balance
    /// comes back. A replica that has missed some ballots may be ignored by its peers, but the one
    /// that knows the highest ballot is not.
    fn request(&mut self, operation: Operation, mut turn: usize) -> io::Result<u64> {
        self.id += 1;
        loop {
            let replica = REPLICAS[turn % REPLICAS.len()];
            if let Some(balance) = self.attempt(operation, replica)? {
                return Ok(balance);
            }
            println!("no response from {replica}");
            turn += 1;
        }
    }

    /// Sends the current request once. Returns the balance, or `None` after a timeout.
    fn attempt(&self, operation: Operation, replica: &str) -> io::Result<Option<u64>> {
        let id = self.id;
        message::send(&self.socket, Message::Request { id, operation }, replica);
        for pause in PAUSES {
            thread::sleep(Duration::from_millis(pause));
            if let Some(balance) = self.response()? {
                return Ok(Some(balance));
            }
        }
        Ok(None)
    }

    /// Returns the balance if the response to the current request has arrived.
    fn response(&self) -> io::Result<Option<u64>> {
        loop {
            match message::receive(&self.socket).map(|received| received.message) {
                Ok(Message::Response { id, balance }) if id == self.id => return Ok(Some(balance)),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}
