//! Shares the UDP socket of a gateway with the other gateways of its datacenter, by packet
//! forwarding.
#![allow(
    clippy::disallowed_methods,
    reason = "sends and receives packets, and forwards them"
)]

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Connection, SendDatagramError, UdpPoller};
use tokio::sync::mpsc;

use super::{Arrivals, ForwardedPacket, Via};
use crate::transport::server_id::ServerId;

/// Packets queued for another gateway or for QUIC; further ones are dropped.
const MAX_QUEUED_PACKETS: usize = 1024;

type Queues = HashMap<ServerId, mpsc::Sender<Bytes>>;

/// Handle to the packet forwarding of a gateway; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Lan {
    queues: Arc<ArcSwap<Queues>>,
    /// Packets for this gateway that arrived at another one.
    arrived: mpsc::Sender<(SocketAddr, Bytes)>,
    arrivals: Arc<Mutex<Arrivals>>,
    socket: Arc<dyn AsyncUdpSocket>,
}

/// Wraps the socket of a gateway.
pub(crate) fn share(
    socket: Arc<dyn AsyncUdpSocket>,
    own: ServerId,
) -> (Arc<dyn AsyncUdpSocket>, Lan) {
    let (arrived, inbox) = mpsc::channel(MAX_QUEUED_PACKETS);
    let queues = Arc::new(ArcSwap::from_pointee(Queues::new()));
    let arrivals = Arc::<Mutex<Arrivals>>::default();
    let lan = Lan {
        queues: Arc::clone(&queues),
        arrived,
        arrivals: Arc::clone(&arrivals),
        socket: Arc::clone(&socket),
    };
    let turn = AtomicBool::new(false);
    (
        Arc::new(SharedSocket {
            socket,
            own,
            queues,
            inbox: Mutex::new(inbox),
            arrivals,
            turn,
        }),
        lan,
    )
}

impl Lan {
    /// Forwards packets to and from a gateway of our datacenter over this connection, until it is
    /// closed.
    pub(crate) async fn run(&self, gateway: ServerId, conn: &Connection) {
        let (sender, mut packets) = mpsc::channel::<Bytes>(MAX_QUEUED_PACKETS);
        self.queues.rcu(|queues| {
            let mut queues = Queues::clone(queues);
            queues.insert(gateway, sender.clone());
            queues
        });

        let outward = async {
            while let Some(packet) = packets.recv().await {
                // A packet that is too large is dropped, from which the sender learns the MTU.
                if matches!(
                    conn.send_datagram(packet),
                    Err(SendDatagramError::ConnectionLost(_))
                ) {
                    return;
                }
            }
        };

        // A dual-stack socket needs IPv4 addresses in IPv6-mapped form.
        let both = self.socket.local_addr().is_ok_and(|addr| addr.is_ipv6());
        let inward = async {
            while let Ok(datagram) = conn.read_datagram().await {
                match ForwardedPacket::decode(datagram) {
                    Some(ForwardedPacket::From(client, packet)) => {
                        // Dropped if QUIC cannot keep up.
                        let _ = self
                            .arrived
                            .try_send((Via { gateway, client }.address(), packet));
                    }
                    Some(ForwardedPacket::To(client, packet)) => {
                        let destination = match client.ip() {
                            IpAddr::V4(ip) if both => {
                                SocketAddr::new(ip.to_ipv6_mapped().into(), client.port())
                            }
                            _ => client,
                        };
                        let src_ip = self.arrivals.lock().of(client);
                        let transmit = Transmit {
                            destination,
                            ecn: None,
                            contents: &packet,
                            segment_size: None,
                            src_ip,
                        };
                        // Dropped if the socket's buffer is full.
                        let _ = self.socket.try_send(&transmit);
                    }
                    None => {}
                }
            }
        };

        tokio::select! {
            () = outward => {}
            () = inward => {}
        }

        self.queues.rcu(|queues| {
            let mut queues = Queues::clone(queues);
            // A newer connection may have replaced this one.
            if queues
                .get(&gateway)
                .is_some_and(|there| there.same_channel(&sender))
            {
                queues.remove(&gateway);
            }
            queues
        });
    }
}

/// Passes packets for this gateway to QUIC, wherever they arrived, and forwards the others.
#[derive(Debug)]
struct SharedSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    own: ServerId,
    queues: Arc<ArcSwap<Queues>>,
    inbox: Mutex<mpsc::Receiver<(SocketAddr, Bytes)>>,
    arrivals: Arc<Mutex<Arrivals>>,
    /// Which source to poll first; alternates, so that neither starves.
    turn: AtomicBool,
}

impl SharedSocket {
    /// Removes packets for other gateways from a receive buffer, and forwards them.
    fn forward(&self, queues: &Queues, buffer: &mut [u8], meta: &mut RecvMeta) {
        if Via::of(meta.addr).is_some() {
            // A spoofed virtual address, meant to redirect responses.
            meta.len = 0;
            return;
        }
        let client = SocketAddr::new(meta.addr.ip().to_canonical(), meta.addr.port());
        let Some(received) = buffer.get_mut(..meta.len).filter(|_| !queues.is_empty()) else {
            return;
        };

        let queue = |packet: &[u8]| {
            ServerId::of_packet(packet)
                .filter(|id| *id != self.own)
                .and_then(|id| queues.get(&id))
        };
        let stride = meta.stride.max(1);
        if received
            .chunks(stride)
            .all(|packet| queue(packet).is_none())
        {
            return;
        }
        if let Some(at) = meta.dst_ip {
            self.arrivals.lock().note(client, at);
        }

        let mut ours = Vec::with_capacity(received.len());
        for packet in received.chunks(stride) {
            match queue(packet) {
                Some(queue) => {
                    // Dropped if the forwarding connection cannot keep up.
                    let _ = queue.try_send(ForwardedPacket::encode(true, client, packet));
                }
                None => ours.extend_from_slice(packet),
            }
        }

        meta.len = ours.len();
        received
            .iter_mut()
            .zip(ours)
            .for_each(|(to, from)| *to = from);
    }

    fn poll_socket(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let count = std::task::ready!(self.socket.poll_recv(cx, buffers, metas))?;
            let queues = self.queues.load();
            let mut any = false;
            for (buffer, meta) in buffers.iter_mut().zip(metas.iter_mut()).take(count) {
                self.forward(&queues, buffer, meta);
                any |= meta.len > 0;
            }
            if any {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn poll_inbox(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        let mut count = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas.iter_mut()) {
            // Ends when the gateway stops.
            let Poll::Ready(Some((addr, packet))) = inbox.poll_recv(cx) else {
                break;
            };
            let len = packet.len().min(buffer.len());
            buffer
                .iter_mut()
                .zip(&packet)
                .for_each(|(to, from)| *to = *from);
            *meta = RecvMeta {
                addr,
                len,
                stride: len,
                ecn: None,
                dst_ip: None,
            };
            count += 1;
        }
        if count > 0 {
            Poll::Ready(Ok(count))
        } else {
            Poll::Pending
        }
    }
}

impl AsyncUdpSocket for SharedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(via) = Via::of(transmit.destination) else {
            return self.socket.try_send(transmit);
        };
        if let Some(queue) = self.queues.load().get(&via.gateway) {
            let size = transmit
                .segment_size
                .unwrap_or(transmit.contents.len())
                .max(1);
            for packet in transmit.contents.chunks(size) {
                // Dropped if the forwarding connection cannot keep up.
                let _ = queue.try_send(ForwardedPacket::encode(false, via.client, packet));
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if self.turn.fetch_xor(true, Ordering::Relaxed) {
            match self.poll_inbox(cx, buffers, metas) {
                Poll::Pending => self.poll_socket(cx, buffers, metas),
                ready @ Poll::Ready(_) => ready,
            }
        } else {
            match self.poll_socket(cx, buffers, metas) {
                Poll::Pending => self.poll_inbox(cx, buffers, metas),
                ready @ Poll::Ready(_) => ready,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}
