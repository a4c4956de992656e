//! Writes the request that an operator sends to the network team after a failed dial.

use super::Proxy;
use super::address::Address;
use super::fault::{DialError, Fault};

/// Returns the request, unless no rule of a firewall or a proxy can cause this error. `from` is the
/// address of this machine, and may be empty.
pub(crate) fn network_request(
    from: &str,
    to: &Address,
    proxy: Option<&Proxy>,
    error: &DialError,
) -> Option<String> {
    let login = match error.fault {
        Fault::ProxyScheme => " The proxy must ask for no login, or accept Basic authentication.",
        Fault::Silent
        | Fault::NoRoute
        | Fault::Refused
        | Fault::Mute
        | Fault::Interrupted
        | Fault::Authority
        | Fault::ProxyDenied
        | Fault::Upgrade => "",
        _ => return None,
    };
    let from = if from.is_empty() {
        "our Causeway gateways"
    } else {
        from
    };
    let through = proxy.map(|proxy| format!(", through the proxy {}", proxy.address()));
    let way = format!(
        "from {from} to {} port {}{}",
        to.host(),
        to.port(),
        through.unwrap_or_default()
    );
    let rule = if to.is_websocket() {
        format!(
            "Please allow HTTPS with WebSockets {way}. Every proxy must pass the header \
             \"Upgrade: websocket\" for {to}. You may inspect TLS; the content stays encrypted."
        )
    } else {
        let name = to
            .ip()
            .is_none()
            .then(|| format!(" The TLS server name is {}.", to.host()));
        format!(
            "Please allow TLS over TCP {way}.{} Exempt it from TLS inspection, because both ends \
             present certificates of their own CA.",
            name.unwrap_or_default()
        )
    };
    Some(format!(
        "{rule}{login} The connections stay open, and no inbound rule is needed. Today they fail \
         with: {error}."
    ))
}
