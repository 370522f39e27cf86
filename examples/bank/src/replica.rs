//! A replica. It runs one round of Paxos for each request, as described in the paper "CASPaxos".
//!
//! 1. The replica that receives a request picks a new ballot, and asks its peers for a promise.
//! 2. With the first promise, it knows the copies of a majority. It applies the request to the
//!    newer one, and asks its peers to accept the result.
//! 3. When the first peer has accepted, a majority has the result, and the replica responds.
//!
//! Any two majorities share a replica, so a round sees the results of all that succeeded before it.
//! A replica has no timers. If a round stalls, the client repeats its request to the next replica.

use std::cmp;
use std::io;
use std::net::{SocketAddr, UdpSocket};

use crate::account::{Account, Lease};
use crate::disk::{self, State};
use crate::message::{self, Message, Operation, Received};
use crate::{Bug, REPLICAS};

struct Replica {
    index: usize,
    bug: Option<Bug>,
    socket: UdpSocket,
    state: State,
    /// The latest round that this replica has started.
    round: Option<Round>,
}

#[derive(Clone, Copy)]
struct Round {
    ballot: u64,
    request: Request,
    phase: Phase,
}

#[derive(Clone, Copy)]
struct Request {
    client: SocketAddr,
    id: u64,
    operation: Operation,
}

#[derive(Clone, Copy)]
enum Phase {
    Preparing,
    Accepting(Account),
    Committed(Account),
}

pub fn serve(index: usize, bug: Option<Bug>) -> io::Result<()> {
    let mut replica = Replica {
        index,
        bug,
        socket: UdpSocket::bind("0.0.0.0:7000")?,
        state: disk::load()?,
        round: None,
    };
    println!("starting with balance {}", replica.state.account.balance);
    loop {
        let received = message::receive(&replica.socket)?;
        // A replica that cannot store its state stays silent, as if the message had been lost.
        if let Err(error) = replica.handle(received) {
            eprintln!("cannot store the state: {error}");
        }
    }
}

impl Replica {
    fn handle(&mut self, Received { message, sender }: Received) -> io::Result<()> {
        match message {
            Message::Request { id, operation } => self.start_round(Request {
                client: sender,
                id,
                operation,
            })?,
            Message::Prepare { ballot } if ballot > self.state.promised => {
                self.promise(ballot)?;
                let account = self.state.account;
                message::send(&self.socket, Message::Promise { ballot, account }, sender);
            }
            // This replica is half of the majority, so it must not have promised more since.
            Message::Promise { ballot, account } if ballot == self.state.promised => {
                self.propose(ballot, account)?;
            }
            // A peer's old address can now be this replica's, which must not count itself twice.
            Message::Accept { account } if self.owns(account.ballot) => {}
            Message::Accept { account } if account.ballot >= self.state.promised => {
                self.accept(account)?;
                let ballot = account.ballot;
                message::send(&self.socket, Message::Accepted { ballot }, sender);
            }
            Message::Accepted { ballot } => self.commit(ballot),
            // The message belongs to a round that a higher ballot has overtaken.
            _ => {}
        }
        Ok(())
    }

    fn start_round(&mut self, request: Request) -> io::Result<()> {
        if let Operation::Read = request.operation
            && let Some(account) = self.leased_account()
        {
            self.respond(request, account);
            return Ok(());
        }
        // No ballot is used twice. Each replica has its own remainder modulo 3, and stores a ballot
        // before it sends it.
        let count = REPLICAS.len() as u64;
        let ballot = (self.state.promised / count + 1) * count + self.index as u64;
        self.promise(ballot)?;
        self.round = Some(Round {
            ballot,
            request,
            phase: Phase::Preparing,
        });
        self.send_to_peers(Message::Prepare { ballot });
        Ok(())
    }

    fn owns(&self, ballot: u64) -> bool {
        ballot % REPLICAS.len() as u64 == self.index as u64
    }

    /// Continues a round with the copy from a peer's promise.
    fn propose(&mut self, ballot: u64, theirs: Account) -> io::Result<()> {
        let Some(round) = self.round.filter(|round| round.ballot == ballot) else {
            return Ok(());
        };
        let Phase::Preparing = round.phase else {
            return Ok(());
        };
        let newest = match self.bug {
            Some(Bug::LostUpdate) => theirs,
            _ => cmp::max_by_key(self.state.account, theirs, |account| account.ballot),
        };
        let Some(changed) = self.apply(round.request.operation, newest) else {
            return Ok(());
        };
        // Even a read writes the account back, because what it has seen may be on one replica only.
        let account = Account { ballot, ..changed };
        self.accept(account)?;
        let phase = Phase::Accepting(account);
        self.round = Some(Round { phase, ..round });
        self.send_to_peers(Message::Accept { account });
        Ok(())
    }

    /// Returns the account after an operation, or `None` if another replica's lease forbids it.
    fn apply(&self, operation: Operation, mut account: Account) -> Option<Account> {
        let Operation::Deposit { number, amount } = operation else {
            return Some(account);
        };
        if self.bug == Some(Bug::Lease) {
            match account.lease.current_holder() {
                Some(holder) if holder != self.index => return None,
                _ => account.lease = Lease::new(self.index),
            }
        }
        // A client that gets no response cannot know whether its deposit was credited.
        let is_repeated = number <= account.last_deposit;
        if !is_repeated || self.bug == Some(Bug::Retry) {
            account.balance += amount;
            account.last_deposit = number;
        }
        Some(account)
    }

    /// Finishes a round whose result a peer has accepted.
    fn commit(&mut self, ballot: u64) {
        if let Some(round) = self.round.filter(|round| round.ballot == ballot)
            && let Phase::Accepting(account) = round.phase
        {
            if let Operation::Deposit { number, .. } = round.request.operation {
                println!("committed deposit {number}, balance {}", account.balance);
            }
            let phase = Phase::Committed(account);
            self.round = Some(Round { phase, ..round });
            self.respond(round.request, account);
        }
    }

    /// Returns the result of the latest round while this replica holds the lease. That result is
    /// current only if all clocks agree.
    fn leased_account(&self) -> Option<Account> {
        let Phase::Committed(account) = self.round?.phase else {
            return None;
        };
        let is_holder = account.lease.current_holder() == Some(self.index);
        is_holder.then_some(account)
    }

    fn promise(&mut self, ballot: u64) -> io::Result<()> {
        self.store(State {
            promised: ballot,
            ..self.state
        })
    }

    fn accept(&mut self, account: Account) -> io::Result<()> {
        self.store(State {
            promised: account.ballot,
            account,
        })
    }

    fn store(&mut self, state: State) -> io::Result<()> {
        disk::save(state, self.bug)?;
        self.state = state;
        Ok(())
    }

    fn respond(&self, request: Request, account: Account) {
        let response = Message::Response {
            id: request.id,
            balance: account.balance,
        };
        message::send(&self.socket, response, request.client);
    }

    fn send_to_peers(&self, message: Message) {
        for (index, peer) in REPLICAS.into_iter().enumerate() {
            if index != self.index {
                message::send(&self.socket, message, peer);
            }
        }
    }
}
