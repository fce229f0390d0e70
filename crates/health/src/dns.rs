//! The messages of a DNS check. As with keepalived's `DNS_CHECK`, only the response code decides.

use std::io;

use phalanx_config::DnsQuery;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::check_failure::CheckFailure;

/// The length of a message's header, in bytes (RFC 1035 §4.1.1).
const HEADER: usize = 12;

/// One query, with a random ID. It does not offer EDNS, so a response over UDP has at most 512 bytes and is never
/// fragmented (RFC 1035 §4.2.1).
pub(super) struct Request<'a> {
    query: &'a DnsQuery,
    id: u16,
    pub(super) message: Vec<u8>,
}

impl<'a> Request<'a> {
    pub(super) fn new(query: &'a DnsQuery) -> Result<Self, CheckFailure> {
        let id = rand::random();
        let mut packet = Packet::new_query(id);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        let (name, record_type) = (Name::new_unchecked(&query.name), TYPE::from(query.record_type as u16));
        packet.questions.push(Question::new(name, record_type.into(), CLASS::IN.into(), false));
        let message = packet
            .build_bytes_vec()
            .map_err(|error| CheckFailure::Local(format!("cannot encode the DNS query {query}: {error}")))?;
        Ok(Self { query, id, message })
    }

    /// Returns false for the late response to an earlier query from the same port.
    pub(super) fn has_id_of(&self, reply: &[u8]) -> bool {
        reply.starts_with(&self.id.to_be_bytes())
    }

    /// Sends the query over TCP, where each message follows its length (RFC 1035 §4.2.2). Returns the reply's header.
    pub(super) async fn exchange(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<Vec<u8>> {
        stream.write_all(&[&(self.message.len() as u16).to_be_bytes()[..], &self.message].concat()).await?;
        let mut header = vec![0; HEADER.min(stream.read_u16().await?.into())];
        stream.read_exact(&mut header).await?;
        Ok(header)
    }

    /// Checks a reply, of which the header is enough.
    pub(super) fn verify(&self, reply: &[u8]) -> Result<(), CheckFailure> {
        let is_response = reply.len() >= HEADER
            && self.has_id_of(reply)
            && header_buffer::has_flags(reply, PacketFlag::RESPONSE).unwrap_or(false);
        let found = match header_buffer::rcode(reply).ok().filter(|_| is_response) {
            Some(RCODE::NoError) => return Ok(()),
            Some(RCODE::FormatError) => "FORMERR".to_owned(),
            Some(RCODE::ServerFailure) => "SERVFAIL".to_owned(),
            Some(RCODE::NameError) => "NXDOMAIN".to_owned(),
            Some(RCODE::NotImplemented) => "NOTIMP".to_owned(),
            Some(RCODE::Refused) => "REFUSED".to_owned(),
            Some(_) => format!("response code {}", reply[3] & 0xf),
            None => "a reply that is not its response".to_owned(),
        };
        Err(CheckFailure::Content(format!("DNS query \"{}\" got {found} instead of NOERROR", self.query)))
    }
}

#[cfg(test)]
mod tests {
    use phalanx_config::{Protocol, RecordType};

    use super::*;

    fn query(name: &str, record_type: RecordType) -> DnsQuery {
        DnsQuery { name: name.to_owned(), record_type, protocol: Protocol::Udp }
    }

    #[test]
    fn query_has_the_wire_format() {
        for (query, question) in [
            (query(".", RecordType::Soa), &b"\0\0\x06\0\x01"[..]),
            (query("example.org", RecordType::Aaaa), b"\x07example\x03org\0\0\x1c\0\x01"),
            (query("_sip._udp.a.", RecordType::Srv), b"\x04_sip\x04_udp\x01a\0\0\x21\0\x01"),
        ] {
            let message = Request::new(&query).unwrap().message;
            assert_eq!(message[2..], [&b"\x01\0\0\x01\0\0\0\0\0\0"[..], question].concat());
        }
    }

    #[test]
    fn only_a_response_with_noerror_passes() {
        let query = query("example.org", RecordType::A);
        let request = Request::new(&query).unwrap();
        let verify = |change: fn(&mut Vec<u8>)| {
            let mut reply = request.message.clone();
            reply[2] |= 0x80;
            change(&mut reply);
            request.verify(&reply).map_err(|failure| failure.to_string())
        };
        assert_eq!(verify(|_| ()), Ok(()));
        assert_eq!(
            verify(|reply| reply[3] = 3).unwrap_err(),
            "DNS query \"example.org A\" got NXDOMAIN instead of NOERROR"
        );
        assert!(verify(|reply| reply[3] = 13).unwrap_err().contains("response code 13"));
        let invalid: [fn(&mut Vec<u8>); _] =
            [|reply| reply[2] = 0, |reply| reply[0] ^= 1, |reply| reply.truncate(HEADER - 1), Vec::clear];
        for change in invalid {
            assert!(verify(change).unwrap_err().contains("not its response"));
        }
    }
}
