//! Renders the reference page of DNS from the tables that the code uses.

use super::lookup::question::FORMS;
use super::message::reply::ede;

/// Response codes and their meaning.
const CODES: &[(&str, &str)] = &[
    (
        "NOERROR",
        "There is such a name; without records where it has none of the type asked for, with the \
         SOA.",
    ),
    (
        "NXDOMAIN",
        "There is no such service (or none that is healthy), node or query; with the SOA, whose \
         minimum is the time to remember it.",
    ),
    (
        "SERVFAIL",
        "It cannot be known now; the extended error says why. A name of another zone that no \
         recursor answered, and too many questions at once, too.",
    ),
    (
        "REFUSED",
        "A name of another zone, and there are no recursors; a class other than IN; an update or \
         transfer of a zone in `dns_config.zones`.",
    ),
    ("FORMERR", "The question cannot be read."),
    ("NOTIMP", "An operation other than a query."),
    ("BADVERS", "An EDNS version other than 0."),
];

/// Renders the page as Markdown, without the options.
pub fn page() -> String {
    let mut page = String::from(
        "# DNS

Made from the code's tables by `causeway reference dns`; do not edit.

Over UDP and TCP, IPv4 and IPv6; over TLS, HTTPS and QUIC where `ports.dns_tls`, `dns_https` and \
         `dns_quic` are set. Names are
answered in the letters they were asked in. Answers over UDP are cut to what the client takes (512 \
         bytes, or what its EDNS says) and to
`udp_answer_limit` without EDNS; `enable_truncate` sets TC then. A client subnet (EDNS) is given \
         back. Other zones are asked of
`recursors`, over TCP where an answer was cut, over TLS or HTTPS where their address says so.

The address of a client outside `udp_trusted` (loopback and private networks) can be forged. Such \
         a client gets over UDP `udp_max_size` bytes at most, ten times
its question (`udp_amplification_limit`), and 500 answers a second for its network \
         (`udp_rate_limit`); beyond that, and for ANY, it is sent
to TCP (TC). A DNS cookie (RFC 7873), which every client gets that asks for one, lifts all but the \
         first limit.

## Names

| form | example | records | what is answered |
|---|---|---|---|
",
    );
    for form in FORMS {
        let types: Vec<String> = form.types.iter().map(ToString::to_string).collect();
        page.push_str(&format!(
            "| `{}` | `{}` | {} | {} |\n",
            form.form,
            form.example,
            types.join(", "),
            form.description
        ));
    }
    page.push_str(
        "\nANY gives all that there is of a name.\n\n## Response codes\n\n| code | when \
         |\n|---|---|\n",
    );
    for (code, when) in CODES {
        page.push_str(&format!("| {code} | {when} |\n"));
    }
    page.push_str(
        "\n## Extended errors (RFC 8914)\n\n| code | name | with | when |\n|---|---|---|---|\n",
    );
    for (code, name, with, when) in ede::ALL {
        page.push_str(&format!("| {code} | {name} | {with} | {when} |\n"));
    }
    page
}
