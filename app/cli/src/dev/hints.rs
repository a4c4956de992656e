//! The commands that `causeway dev` prints for users to paste into a shell.

use std::path::{Path, PathBuf};

use causeway_util::shell;

use super::layout::Layout;

/// What to try. `web`: the port of an instance of `web` in the last datacenter.
pub fn examples(layout: &Layout, web: u16) -> String {
    let dcs = layout.names();
    let own = &dcs[0];
    let other = dcs.get(1).unwrap_or(&dcs[0]);
    let last = dcs.last().unwrap_or(&dcs[0]);
    let first = layout.datacenters[0].agent();
    let http = first.http;
    let dns = first.dns;
    let tls = first.dns_tls;
    let https = first.dns_https;
    let causeway = program();
    format!(
        "
See it: http://127.0.0.1:{http}/ui/

Try:
  dig @127.0.0.1 -p {dns} web.service.{other}.consul SRV
  dig @127.0.0.1 -p {dns} web.service.consul +short
  curl http://$(dig @127.0.0.1 -p {dns} web.service.{last}.consul +short):{web}    (by way of the gateways)
  kdig @127.0.0.1 -p {tls} +tls web.service.consul    (or +quic; over HTTPS: -p {https} +https)
  curl --doh-insecure --doh-url https://127.0.0.1:{https}/dns-query http://web.service.{last}.consul:{web}
  curl 'http://127.0.0.1:{http}/v1/health/service/web?dc={other}&passing&pretty'
  {causeway} members -http-addr 127.0.0.1:{http}; {causeway} members -wan -http-addr 127.0.0.1:{http}
  {causeway} kv put -http-addr 127.0.0.1:{http} -datacenter {other} greeting hello
  {causeway} maint -http-addr 127.0.0.1:{http} -service web-1 -enable    (and see the answers change)
  {causeway} federation drain -http-addr 127.0.0.1:{http} {own}    (web.service.consul moves away; -undo ends it)

"
    )
}

/// This program as another terminal finds it: by its name if it was started from the PATH, else by
/// its absolute path.
pub fn program() -> String {
    let started_as = PathBuf::from(
        std::env::args_os()
            .next()
            .unwrap_or_else(|| "causeway".into()),
    );
    let is_name = started_as.components().count() == 1;
    quoted(&if is_name {
        started_as
    } else {
        std::path::absolute(&started_as).unwrap_or(started_as)
    })
}

/// A path as one word of a shell.
pub fn quoted(path: &Path) -> String {
    shell::word(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_quoted_where_a_shell_needs_it() {
        assert_eq!(
            quoted(Path::new("/opt/causeway-0.2/causeway")),
            "/opt/causeway-0.2/causeway"
        );
        assert_eq!(quoted(Path::new("/home/me@site")), "/home/me@site");
        assert_eq!(quoted(Path::new("/my $work/it's")), r"'/my $work/it'\''s'");
    }
}
