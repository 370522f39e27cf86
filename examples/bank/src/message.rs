//! The messages, each of which is a line of text in a UDP datagram.

use std::fmt;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};

use crate::account::Account;

/// More bytes than the longest message has.
const MESSAGE_MAX: usize = 256;

#[derive(Clone, Copy)]
pub enum Operation {
    Read,
    Deposit { number: u64, amount: u64 },
}

#[derive(Clone, Copy)]
pub enum Message {
    /// From the client to any replica.
    Request { id: u64, operation: Operation },
    /// The balance after the request with this ID.
    Response { id: u64, balance: u64 },
    /// Asks a peer to ignore lower ballots from now on.
    Prepare { ballot: u64 },
    /// The peer agrees, and sends its copy of the account.
    Promise { ballot: u64, account: Account },
    /// Asks a peer to replace its copy.
    Accept { account: Account },
    /// The peer has stored the copy with this ballot.
    Accepted { ballot: u64 },
}

pub struct Received {
    pub message: Message,
    pub sender: SocketAddr,
}

/// Sends a message. An error is one more way to lose a datagram, so it is only logged.
pub fn send(socket: &UdpSocket, message: Message, to: impl ToSocketAddrs + fmt::Display) {
    if let Err(error) = socket.send_to(message.to_string().as_bytes(), &to) {
        eprintln!("cannot send to {to}: {error}");
    }
}

/// Receives the next valid message.
pub fn receive(socket: &UdpSocket) -> io::Result<Received> {
    let mut buffer = [0; MESSAGE_MAX];
    loop {
        let (length, sender) = socket.recv_from(&mut buffer)?;
        match Message::parse(&buffer[..length]) {
            Some(message) => return Ok(Received { message, sender }),
            None => eprintln!("ignoring an invalid message from {sender}"),
        }
    }
}

impl Message {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let words: Vec<&str> = str::from_utf8(bytes).ok()?.split(' ').collect();
        Some(match words.as_slice() {
            ["read", id] => Self::Request {
                id: id.parse().ok()?,
                operation: Operation::Read,
            },
            ["deposit", id, number, amount] => Self::Request {
                id: id.parse().ok()?,
                operation: Operation::Deposit {
                    number: number.parse().ok()?,
                    amount: amount.parse().ok()?,
                },
            },
            ["balance", id, balance] => Self::Response {
                id: id.parse().ok()?,
                balance: balance.parse().ok()?,
            },
            ["prepare", ballot] => Self::Prepare {
                ballot: ballot.parse().ok()?,
            },
            ["promise", ballot, account @ ..] => Self::Promise {
                ballot: ballot.parse().ok()?,
                account: Account::parse(account)?,
            },
            ["accept", account @ ..] => Self::Accept {
                account: Account::parse(account)?,
            },
            ["accepted", ballot] => Self::Accepted {
                ballot: ballot.parse().ok()?,
            },
            _ => return None,
        })
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request { id, operation } => match operation {
                Operation::Read => write!(f, "read {id}"),
                Operation::Deposit { number, amount } => {
                    write!(f, "deposit {id} {number} {amount}")
                }
            },
            Self::Response { id, balance } => write!(f, "balance {id} {balance}"),
            Self::Prepare { ballot } => write!(f, "prepare {ballot}"),
            Self::Promise { ballot, account } => write!(f, "promise {ballot} {account}"),
            Self::Accept { account } => write!(f, "accept {account}"),
            Self::Accepted { ballot } => write!(f, "accepted {ballot}"),
        }
    }
}
