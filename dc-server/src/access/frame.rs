//! gRPC frames: each message follows a compression flag and its length.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use causeway_proto::rejection::Reason;
use prost::Message;
use tonic::Status;

/// Bytes of the prefix.
const PREFIX_BYTES: usize = 5;

/// Decodes the only message of a body.
pub(crate) fn message<M: Message + Default>(body: &Bytes) -> Result<M, Status> {
    let unreadable = || Reason::Invalid.status("the request cannot be read");
    if body.first() != Some(&0) {
        return Err(unreadable());
    }
    M::decode(body.get(PREFIX_BYTES..).ok_or_else(unreadable)?).map_err(|_| unreadable())
}

/// Encodes a body with one message.
pub(crate) fn body(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + len);
    out.put_u8(0);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    // Cannot fail: the buffer has room.
    let _ = message.encode(&mut out);
    out.freeze()
}

/// Takes a complete message from the front, without its prefix; `None`: more bytes are needed.
pub(crate) fn take(buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    let Some(prefix) = buffer.get(..PREFIX_BYTES) else {
        return Ok(None);
    };
    let mut head = prefix;
    let compressed = prefix.first() != Some(&0);
    head.advance(1);
    let len = head.get_u32() as usize;
    if compressed {
        return Err(Reason::Internal.status("an answer of our own is compressed"));
    }
    if buffer.len() < PREFIX_BYTES + len {
        return Ok(None);
    }
    buffer.advance(PREFIX_BYTES);
    Ok(Some(buffer.split_to(len).freeze()))
}

/// Appends a message with its prefix.
pub(crate) fn put(out: &mut BytesMut, message: &[u8]) {
    out.put_u8(0);
    out.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    out.put_slice(message);
}
