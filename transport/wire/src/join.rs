//! The request of a new node, and the reply. The request contains the token's secret, so it is sent only after the
//! server has proved that it belongs to the cluster that the token names.

use alloc::{string::String, vec::Vec};
use core::{fmt, net::SocketAddr};

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NodeId};

/// A node that holds a token asks to become part of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token's secret.
    pub secret: [u8; 32],
    /// The name of the new node, which must be the one in the token.
    pub name: String,
    /// The address at which the node will listen.
    pub address: SocketAddr,
    /// PKCS #10 in DER: the node's public key, with proof of possession of the private one.
    pub signing_request: Vec<u8>,
}

impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the secret, because this ends up in logs.
        f.debug_struct("JoinRequest").field("name", &self.name).field("address", &self.address).finish_non_exhaustive()
    }
}

/// The node is admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    /// The cluster that it has joined.
    pub cluster: ClusterId,
    /// Its id, minted for it and never used before.
    pub node: NodeId,
    /// Its certificate, X.509 in DER.
    pub certificate: Vec<u8>,
    /// The cluster CA's certificate, X.509 in DER.
    pub ca: Vec<u8>,
    pub members: Vec<(NodeId, SocketAddr)>,
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;
    use crate::{cbor_record, limits::EncodedSizeLimit};

    /// Checks that this version understands a message of another: `released` is the message as it was first sent, as
    /// JSON, which has the same shape.
    fn assert_decodes_to<T: DeserializeOwned + PartialEq + fmt::Debug>(released: &Value, expected: &T) {
        let bytes = cbor_record::encode(released, EncodedSizeLimit::Small).unwrap();
        assert_eq!(cbor_record::decode(&bytes, EncodedSizeLimit::Small).as_ref(), Ok(expected), "{released}");
    }

    #[test]
    fn join_encoding_stays_compatible() {
        let address = "192.0.2.3:7700".parse().unwrap();
        let address_json = json!({ "V4": [[192, 0, 2, 3], 7700] });
        let request = JoinRequest { secret: [5; 32], name: "n2".into(), address, signing_request: vec![0x30, 1] };
        assert_decodes_to(
            &json!({ "secret": vec![5; 32], "name": "n2", "address": address_json, "signing_request": [0x30, 1] }),
            &request,
        );
        let reply = JoinReply {
            cluster: ClusterId([7; 16]),
            node: NodeId(2),
            certificate: vec![0x30, 2],
            ca: vec![0x30, 3],
            members: vec![(NodeId(1), address)],
        };
        let encoded = json!({
            "cluster": vec![7; 16], "node": 2, "certificate": [0x30, 2], "ca": [0x30, 3],
            "members": [[1, address_json]],
        });
        assert_decodes_to(&encoded, &reply);
    }
}
