//! The least work of an update on three members: six messages over TCP, and three synced writes.
//!
//! Three threads stand in for the members. They have no HTTP, Raft, checksums, index or database, and the
//! client is at the leader.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::time::{ClockId, clock_gettime};

use super::subject::{Settings, Subject};
use super::updates::{POD, at_rate};
use crate::metric::{Metric, Sample};

/// The length of an acknowledgement.
const ACK: usize = 64;

/// Measures the server's updates, and then the same number of bare ones.
pub(super) fn compare(subject: &mut Subject<'_>, settings: &Settings, rate: f64) -> Result<Sample> {
    let mut sample = at_rate(subject, settings, rate)?;
    let server = subject.own_server()?;
    server.kill();
    let updates = (rate * settings.window.as_secs_f64()).ceil() as u32;
    let (mut client, leader) = connection()?;
    let (to_one, one) = connection()?;
    let (to_other, other) = connection()?;
    let mut members = Vec::new();
    for (socket, followers) in [(leader, vec![to_one, to_other]), (one, Vec::new()), (other, Vec::new())] {
        // With its blocks in place, a sync writes no metadata.
        let mut wal = tempfile::tempfile_in(server.home())?;
        (0..updates).try_for_each(|_| wal.write_all(&[0; POD]))?;
        wal.sync_all()?;
        members.push(std::thread::spawn(move || member(socket, &followers, &wal)));
    }
    let began = Instant::now();
    for update in 0..updates {
        std::thread::sleep(Duration::from_secs_f64(f64::from(update) / rate).saturating_sub(began.elapsed()));
        client.write_all(&[1; POD])?;
        client.read_exact(&mut [0; ACK])?;
    }
    drop(client);
    let mut cpu = Duration::ZERO;
    for member in members {
        cpu += member.join().ok().context("a bare member has panicked")??;
    }
    sample.set(Metric::BarePerCpu, f64::from(updates) / cpu.as_secs_f64());
    Ok(sample)
}

/// Stores updates until its socket is closed, and returns its CPU time.
fn member(mut socket: TcpStream, followers: &[TcpStream], wal: &File) -> Result<Duration> {
    let mut update = [0; POD];
    let mut offset = 0;
    while socket.read_exact(&mut update).is_ok() {
        followers.iter().try_for_each(|mut follower| follower.write_all(&update))?;
        wal.write_all_at(&update, offset)?;
        wal.sync_data()?;
        offset += POD as u64;
        followers.iter().try_for_each(|mut follower| follower.read_exact(&mut [0; ACK]))?;
        socket.write_all(&[1; ACK])?;
    }
    Ok(clock_gettime(ClockId::ThreadCPUTime).try_into()?)
}

fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}
