//! An HTTP proxy that is the only way out of a datacenter.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};

use super::Namespaces;

impl Namespaces {
    /// Starts the proxy at port 3128 of a new machine, and lets no other machine out.
    pub fn require_proxy(&self, datacenter: &str, address: Ipv4Addr) {
        let proxy = self.add_machine(datacenter, "proxy", address);
        self.restrict(
            datacenter,
            &format!("iifname lan ip saddr != {address} drop"),
        );
        proxy.within(|| {
            let listener = TcpListener::bind((address, 3128)).unwrap();
            std::thread::spawn(move || {
                for client in listener.incoming().flatten().take(10_000) {
                    std::thread::spawn(move || tunnel(client));
                }
            });
        });
    }
}

/// Serves one CONNECT request.
fn tunnel(mut client: TcpStream) -> std::io::Result<()> {
    let mut from_client = BufReader::new(client.try_clone()?);
    let head: Vec<String> = (&mut from_client)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let target = head
        .first()
        .and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default();
    let mut server = TcpStream::connect(target)?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;

    let mut to_server = server.try_clone()?;
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_client, &mut to_server);
        to_server.shutdown(Shutdown::Both)
    });
    std::io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Both)
}
