//! UDP sockets that answer from the address that received the query (RFC 2181, section 4.1).
//!
//! A socket bound to all addresses leaves the source of an answer to the routing table, and clients
//! drop what comes from another address than they queried. On Linux such a socket receives each
//! packet's destination, and sends the answer from there: ip(7), `IP_PKTINFO`; RFC 3542, section 6.
//! Elsewhere the routing table decides.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Maximum number of packets in a [`Batch`].
const MAX_BATCH_PACKETS: usize = 32;
/// Maximum size of a query in bytes. The system truncates longer ones, which are then answered as
/// malformed.
const MAX_QUERY_BYTES: usize = 4096;

/// Addresses of a query: of the client, and of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueryAddresses {
    /// Address of the client.
    pub(super) client: SocketAddr,
    /// Local address that received the query; `None`: the address of the socket.
    pub(super) local: Option<IpAddr>,
}

/// UDP socket of a worker.
#[derive(Debug)]
pub(crate) struct AnswerSocket {
    io: UdpSocket,
    /// Whether it is bound to all addresses.
    #[cfg_attr(
        not(target_os = "linux"),
        allow(dead_code, reason = "only Linux reports the destination")
    )]
    all: bool,
}

/// Packets that are received, or sent, with one system call.
#[derive(Debug, Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    packets: Vec<(Range<usize>, QueryAddresses)>,
}

impl Batch {
    /// Its packets, in order.
    pub(super) fn packets(&self) -> impl Iterator<Item = (&[u8], QueryAddresses)> {
        self.packets
            .iter()
            .map(|(at, addresses)| (self.bytes.get(at.clone()).unwrap_or_default(), *addresses))
    }

    /// Adds a packet to send.
    pub(super) fn push(&mut self, packet: &[u8], to: QueryAddresses) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(packet);
        self.packets.push((start..self.bytes.len(), to));
    }
}

impl AnswerSocket {
    /// Takes over a bound, non-blocking socket.
    pub(crate) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        let ip = socket.local_addr()?.ip();
        #[cfg(target_os = "linux")]
        if ip.is_unspecified() {
            linux::enable_destinations(&socket, ip)?;
        }
        Ok(Self {
            io: UdpSocket::from_std(socket)?,
            all: ip.is_unspecified(),
        })
    }

    /// Waits until a packet may be available.
    pub(super) async fn readable(&self) -> io::Result<()> {
        self.io.readable().await
    }

    /// Replaces the packets of a batch with those that are waiting, if any.
    pub(super) fn try_recv(&self, batch: &mut Batch) {
        batch.packets.clear();
        batch.bytes.resize(MAX_BATCH_PACKETS * MAX_QUERY_BYTES, 0);
        // Other errors are about earlier responses that could not be delivered, and leave the
        // socket readable.
        let _ = self.io.try_io(Interest::READABLE, || {
            self.receive(batch)?;
            // A batch with room has emptied the queue. Saying so saves the system call that would
            // find it out.
            if batch.packets.len() < MAX_BATCH_PACKETS {
                Err(io::ErrorKind::WouldBlock.into())
            } else {
                Ok(())
            }
        });
    }

    #[cfg(target_os = "linux")]
    fn receive(&self, batch: &mut Batch) -> io::Result<()> {
        linux::receive(&self.io, self.all, batch)
    }

    #[cfg(not(target_os = "linux"))]
    fn receive(&self, batch: &mut Batch) -> io::Result<()> {
        for (slot, buffer) in batch.bytes.chunks_mut(MAX_QUERY_BYTES).enumerate() {
            let (len, client) = self.io.try_recv_from(buffer)?;
            batch.packets.push((
                in_slot(slot, len),
                QueryAddresses {
                    client,
                    local: None,
                },
            ));
        }
        Ok(())
    }

    /// Sends the responses of a batch, and empties it. One that cannot be sent now is lost as in
    /// the network, and the client retries.
    pub(super) fn try_send_all(&self, batch: &mut Batch) {
        #[cfg(target_os = "linux")]
        let sent = if self.all || batch.packets.len() < 2 {
            0
        } else {
            linux::send_all(&self.io, batch)
        };
        #[cfg(not(target_os = "linux"))]
        let sent = 0;
        for (answer, to) in batch.packets().skip(sent) {
            let _ = self.try_send(answer, to);
        }
        batch.bytes.clear();
        batch.packets.clear();
    }

    /// Sends a response, unless the buffer is full.
    fn try_send(&self, answer: &[u8], to: QueryAddresses) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Some(source) = to.local {
            return self.io.try_io(Interest::WRITABLE, || {
                linux::send(&self.io, answer, to.client, source)
            });
        }
        self.io.try_send_to(answer, to.client).map(drop)
    }

    /// Sends a response, and waits if the buffer is full.
    pub(super) async fn send(&self, answer: &[u8], to: QueryAddresses) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Some(source) = to.local {
            let send = || linux::send(&self.io, answer, to.client, source);
            return self.io.async_io(Interest::WRITABLE, send).await;
        }
        self.io.send_to(answer, to.client).await.map(drop)
    }
}

/// Where a received packet of this length is in its batch.
fn in_slot(slot: usize, len: usize) -> Range<usize> {
    slot * MAX_QUERY_BYTES..slot * MAX_QUERY_BYTES + len.min(MAX_QUERY_BYTES)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io::{self, IoSlice, IoSliceMut};
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
    use std::os::fd::AsRawFd;

    use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
    use nix::sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg,
        sendmsg, setsockopt, sockopt,
    };
    use rustix::net::addr::SocketAddrArg;
    use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, sendmmsg};
    use tokio::net::UdpSocket;

    use super::{Batch, MAX_BATCH_PACKETS, MAX_QUERY_BYTES, QueryAddresses, in_slot};

    pub(super) fn enable_destinations(socket: &std::net::UdpSocket, ip: IpAddr) -> io::Result<()> {
        match ip {
            IpAddr::V4(_) => setsockopt(socket, sockopt::Ipv4PacketInfo, &true),
            IpAddr::V6(_) => setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true),
        }
        .map_err(io::Error::from)
    }

    /// `destinations`: whether the socket reports them.
    pub(super) fn receive(
        socket: &UdpSocket,
        destinations: bool,
        batch: &mut Batch,
    ) -> io::Result<()> {
        // Room for the larger of both types. The headers hold pointers, so a task cannot keep them.
        let control = destinations.then(|| nix::cmsg_space!(in6_pktinfo));
        let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(MAX_BATCH_PACKETS, control);
        let mut slots: Vec<_> = batch
            .bytes
            .chunks_mut(MAX_QUERY_BYTES)
            .map(|slot| [IoSliceMut::new(slot)])
            .collect();
        let received = recvmmsg(
            socket.as_raw_fd(),
            &mut headers,
            &mut slots,
            MsgFlags::empty(),
            None,
        )?;
        for (slot, got) in received.enumerate() {
            // Port 0 gets no response.
            let client = got
                .address
                .as_ref()
                .and_then(address)
                .unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
            let local = got
                .cmsgs()
                .ok()
                .and_then(|mut control_message| control_message.find_map(destination));
            batch
                .packets
                .push((in_slot(slot, got.bytes), QueryAddresses { client, local }));
        }
        Ok(())
    }

    fn destination(control_message: ControlMessageOwned) -> Option<IpAddr> {
        match control_message {
            // The local address, which for a broadcast differs from the destination.
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(Ipv4Addr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()).into())
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).into())
            }
            _ => None,
        }
    }

    /// Sends from the address of the socket, up to the first packet that fails; returns how many
    /// were sent. By rustix, since nix counts them by reading uninitialised memory, and musl makes
    /// a call for each.
    pub(super) fn send_all(socket: &UdpSocket, batch: &Batch) -> usize {
        let mut parts: Vec<_> = batch
            .packets()
            .map(|(answer, to)| {
                (
                    to.client.as_any(),
                    [IoSlice::new(answer)],
                    SendAncillaryBuffer::default(),
                )
            })
            .collect();
        let mut messages: Vec<_> = parts
            .iter_mut()
            .map(|(to, answer, control)| MMsgHdr::new_with_addr(to, answer, control))
            .collect();
        sendmmsg(socket, &mut messages, SendFlags::empty()).unwrap_or(0)
    }

    pub(super) fn send(
        socket: &UdpSocket,
        answer: &[u8],
        client: SocketAddr,
        source: IpAddr,
    ) -> io::Result<()> {
        let to = SockaddrStorage::from(client);
        let parts = [IoSlice::new(answer)];
        let send = |info: ControlMessage<'_>| {
            sendmsg(
                socket.as_raw_fd(),
                &parts,
                &[info],
                MsgFlags::empty(),
                Some(&to),
            )
        };
        // Interface 0: the routing table selects it, and a link-local client names its own.
        match source {
            IpAddr::V4(ip) => {
                let own = in_addr {
                    s_addr: u32::from_ne_bytes(ip.octets()),
                };
                let none = in_addr { s_addr: 0 };
                send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: own,
                    ipi_addr: none,
                }))
            }
            IpAddr::V6(ip) => {
                let own = in6_addr {
                    s6_addr: ip.octets(),
                };
                send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
                    ipi6_addr: own,
                    ipi6_ifindex: 0,
                }))
            }
        }?;
        Ok(())
    }

    fn address(storage: &SockaddrStorage) -> Option<SocketAddr> {
        let v4 = storage
            .as_sockaddr_in()
            .map(|v4| SocketAddr::V4((*v4).into()));
        v4.or_else(|| {
            storage
                .as_sockaddr_in6()
                .map(|v6| SocketAddr::V6((*v6).into()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TEST_TIMEOUT;

    /// More than two batches wait when the socket is first read. The system refuses one response in
    /// the middle of each.
    #[tokio::test]
    async fn each_client_of_a_burst_gets_its_own_response() {
        for bound in ["127.0.0.1:0", "0.0.0.0:0"] {
            let socket = std::net::UdpSocket::bind(bound).unwrap();
            socket.set_nonblocking(true).unwrap();
            let port = socket.local_addr().unwrap().port();
            let socket = AnswerSocket::new(socket).unwrap();
            let mut clients = Vec::new();
            for n in 1..=2 * MAX_BATCH_PACKETS + 5 {
                let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                client.connect(("127.0.0.1", port)).await.unwrap();
                let query = n.to_string().repeat(n).into_bytes();
                client.send(&query).await.unwrap();
                clients.push((client, query));
            }
            let mut queries = Batch::default();
            let mut responses = Batch::default();
            let mut answered = 0;
            while answered < clients.len() {
                tokio::time::timeout(TEST_TIMEOUT, socket.readable())
                    .await
                    .expect("the rest of the burst")
                    .unwrap();
                socket.try_recv(&mut queries);
                for (n, (query, addresses)) in queries.packets().enumerate() {
                    if n == 2 {
                        responses.push(
                            query,
                            QueryAddresses {
                                client: ([127, 0, 0, 1], 0).into(),
                                ..addresses
                            },
                        );
                    }
                    responses.push(query, addresses);
                    answered += 1;
                }
                socket.try_send_all(&mut responses);
            }
            for (client, query) in clients {
                let mut buffer = [0; 512];
                let len = tokio::time::timeout(TEST_TIMEOUT, client.recv(&mut buffer))
                    .await
                    .expect(bound)
                    .unwrap();
                assert_eq!(buffer[..len], query, "{bound}");
            }
        }
    }
}
