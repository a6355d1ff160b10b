//! The JSON of INFO and CONNECT between servers. It is read in the same way as by the Go server,
//! and written with exactly the same bytes.

use crate::compat::json_read;
use crate::compat::json_read::{INT, JsonError, Kind, SubjectLists, Value};
use crate::compat::json_write;
use serde::ser::{Serialize, SerializeMap, Serializer};

/// The type of a field.
trait Field: Default + PartialEq {
    const KIND: Kind;

    /// `None` for a value of another kind.
    fn of(value: Value) -> Option<Self>;

    /// Whether an optional field is left out.
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Gives each type its kind, and the variant of [`Value`] that it is converted from. The kind of a
/// whole number has its bounds, and the name that errors give it.
macro_rules! fields {
    ($($type:ty: $kind:expr, $variant:ident;)*) => {$(
        impl Field for $type {
            const KIND: Kind = $kind;

            fn of(value: Value) -> Option<Self> {
                let Value::$variant(value) = value else { return None };
                value.try_into().ok()
            }
        }
    )*};
}

fields! {
    bool: Kind::Bool, Bool;
    String: Kind::Text, Text;
    Vec<String>: Kind::Texts, Texts;
    Option<SubjectLists>: Kind::Permission, Permission;
    i64: INT, Integer;
    i32: Kind::Integer("int32", i32::MIN as i64, i32::MAX as i64), Integer;
    u64: Kind::Integer("uint64", 0, i64::MAX), Integer;
    u8: Kind::Integer("uint8", 0, 255), Integer;
}

/// Declares a message's struct, decoder and encoder from one list of fields, which are written in
/// the listed order. A field with `if set` is left out when it is empty.
macro_rules! json_message {
    (
        $(#[$attribute:meta])*
        $name:ident, $go_name:literal {
            $($(#[$field_attribute:meta])* $field:ident: $kind:ty = $key:literal $(if $optional:ident)?,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_attribute])* pub $field: $kind,)*
        }

        impl $name {
            const FIELDS: &'static [(&'static str, Kind)] =
                &[$(($key, <$kind as Field>::KIND),)*];

            /// Reads the JSON; fields that are absent keep their defaults.
            ///
            /// # Errors
            /// The text is not JSON, or a field has the wrong type.
            pub fn decode(json: &[u8]) -> Result<Self, JsonError> {
                let mut message = Self::default();
                json_read::decode(json, $go_name, Self::FIELDS, &mut |at, value| {
                    message.set(at, value);
                })?;
                Ok(message)
            }

            fn set(&mut self, at: usize, value: Value) {
                let (key, _) = Self::FIELDS.get(at).copied().unwrap_or(("", Kind::Bool));
                match key {
                    $($key => self.$field = Field::of(value).unwrap_or_default(),)*
                    _ => {}
                }
            }

            /// Encodes the message as JSON.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                // Plain structures in memory always serialise.
                json_write::to_vec(self).unwrap_or_default()
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut object = serializer.serialize_map(None)?;
                $(if !(json_message!(@ $($optional)?) && Field::is_empty(&self.$field)) {
                    object.serialize_entry($key, &self.$field)?;
                })*
                object.end()
            }
        }
    };
    (@ $set:ident) => { true };
    (@) => { false };
}

json_message! {
    /// A server's INFO to another server, about itself or a third server.
    Info, "Info" {
        /// The server's public nkey, or that of the third server which a route announces.
        server_id: String = "server_id",
        /// The server's name.
        server_name: String = "server_name",
        /// The server's version.
        version: String = "version",
        /// The server's protocol level: 2 for accounts, 3 for message traces.
        proto: i64 = "proto",
        /// The revision that the server was built from.
        git_commit: String = "git_commit" if set,
        /// The toolchain that the server was built with.
        go: String = "go",
        /// The host on which the server listens for this kind of connection.
        host: String = "host",
        /// The port on which the server listens for this kind of connection.
        port: i64 = "port",
        /// Whether the server takes messages with headers.
        headers: bool = "headers",
        /// Whether the server wants credentials.
        auth_required: bool = "auth_required" if set,
        /// Whether the connection is encrypted.
        tls_required: bool = "tls_required" if set,
        /// Whether certificates are verified.
        tls_verify: bool = "tls_verify" if set,
        /// Whether the connection may be encrypted.
        tls_available: bool = "tls_available" if set,
        /// Largest payload that clients may send.
        max_payload: i32 = "max_payload",
        /// Whether the server has JetStream.
        jetstream: bool = "jetstream" if set,
        /// The address at which other servers reach the server.
        ip: String = "ip" if set,
        /// The id that the acceptor gave the connection.
        client_id: u64 = "client_id" if set,
        /// The address of a client.
        client_ip: String = "client_ip" if set,
        /// A challenge to sign.
        nonce: String = "nonce" if set,
        /// The name of the server's cluster.
        cluster: String = "cluster" if set,
        /// The cluster name was generated.
        cluster_dynamic: bool = "cluster_dynamic" if set,
        /// The domain of the server's JetStream.
        domain: String = "domain" if set,
        /// Where clients can connect.
        connect_urls: Vec<String> = "connect_urls" if set,
        /// Where clients can connect over WebSocket.
        ws_connect_urls: Vec<String> = "ws_connect_urls" if set,
        /// The server is in lame duck mode.
        ldm: bool = "ldm" if set,
        /// The mode of compression that the server is configured for, or has chosen.
        compression: String = "compression" if set,
        /// This INFO answers a CONNECT.
        connect_info: bool = "connect_info" if set,
        /// The account that a leafnode is bound to.
        remote_account: String = "remote_account" if set,
        /// `remote_account` is the system account.
        acc_is_sys: bool = "acc_is_sys" if set,
        /// The level of JetStream's API.
        api_lvl: i64 = "api_lvl" if set,
        /// The subjects that the server imports from its peers; for a leafnode, those that the
        /// leafnode may subscribe to.
        import: Option<SubjectLists> = "import" if set,
        /// The subjects that the server exports to its peers; for a leafnode, those that the
        /// leafnode may publish to.
        export: Option<SubjectLists> = "export" if set,
        /// The server understands `LS+` and `LMSG` with the name of a leaf cluster.
        lnoc: bool = "lnoc" if set,
        /// The server understands `LS-` with the name of a leaf cluster.
        lnocu: bool = "lnocu" if set,
        /// The server knows `_` as the origin of leafnodes without a cluster name. Implies `lnoc`
        /// and `lnocu`.
        ln: bool = "ln" if set,
        /// The server answers a CONNECT with an INFO.
        info_on_connect: bool = "info_on_connect" if set,
        /// The number of connections that the server wants to each server of the cluster.
        route_pool_size: i64 = "route_pool_size" if set,
        /// This connection's index in the route pool.
        route_pool_idx: i64 = "route_pool_idx" if set,
        /// The account that this connection is for.
        route_account: String = "route_account" if set,
        /// Names a request to move an account to a connection of its own.
        route_acc_add_reqid: String = "route_acc_add_reqid" if set,
        /// Whether the receiver announces this server to others.
        gossip_mode: u8 = "gossip_mode" if set,
        /// The name of a gateway.
        gateway: String = "gateway" if set,
        /// Where the servers of the cluster `gateway` listen for gateways.
        gateway_urls: Vec<String> = "gateway_urls" if set,
        /// Where this server listens for gateways.
        gateway_url: String = "gateway_url" if set,
        /// A command for the receiver.
        gateway_cmd: u8 = "gateway_cmd" if set,
        /// The account that the command is for, in Base64.
        gateway_cmd_payload: String = "gateway_cmd_payload" if set,
        /// The server understands replies that begin with `_GR_.`.
        gateway_nrp: bool = "gateway_nrp" if set,
        /// The server sends all interest of every account (interest-only mode).
        gateway_iom: bool = "gateway_iom" if set,
        /// Where servers of its cluster listen for leafnodes.
        leafnode_urls: Vec<String> = "leafnode_urls" if set,
        /// The server's public curve key.
        xkey: String = "xkey" if set,
        /// The server runs this implementation. It accepts a consumer's reply
        /// subjects with a routing prefix, also through its imports, and it accepts messages that
        /// are for queue groups only.
        link_extensions: bool = "link_extensions" if set,
        /// The number of responses per request that `allow_responses` permits a leafnode: 0 for
        /// none, negative for any number. Only servers of this implementation send and read this
        /// field.
        max_responses: i64 = "max_responses" if set,
        /// The time for those responses in nanoseconds; 0 for no limit.
        response_ttl: u64 = "response_ttl" if set,
    }
}

json_message! {
    /// The CONNECT of a route or gateway.
    PeerConnect, "connectInfo" {
        /// Whether the server wants its own messages back.
        echo: bool = "echo",
        /// Whether the server wants an `+OK` for everything.
        verbose: bool = "verbose",
        /// Whether the server wants subjects to be checked.
        pedantic: bool = "pedantic",
        /// The server's user, if it has one.
        user: String = "user" if set,
        /// The password.
        pass: String = "pass" if set,
        /// Whether the connection is encrypted.
        tls_required: bool = "tls_required",
        /// Whether the server takes messages with headers.
        headers: bool = "headers",
        /// The server's id.
        name: String = "name",
        /// The name of the server's cluster.
        cluster: String = "cluster",
        /// The cluster name was generated.
        cluster_dynamic: bool = "cluster_dynamic" if set,
        /// See [`Info::lnoc`].
        lnoc: bool = "lnoc" if set,
        /// See [`Info::lnocu`].
        lnocu: bool = "lnocu" if set,
        /// The name of the server's gateway, if this is one.
        gateway: String = "gateway" if set,
        /// Only clients send a language, so this field reveals a client on the wrong port.
        lang: String = "lang" if set,
        /// Not allowed.
        account: String = "account" if set,
        /// Not allowed.
        new_account: bool = "new_account" if set,
    }
}

json_message! {
    /// The CONNECT of a leafnode.
    LeafConnect, "leafConnectInfo" {
        /// The server's version.
        version: String = "version" if set,
        /// A public user key.
        nkey: String = "nkey" if set,
        /// A user token.
        jwt: String = "jwt" if set,
        /// The signature of the nonce.
        sig: String = "sig" if set,
        /// The server's user.
        user: String = "user" if set,
        /// The password.
        pass: String = "pass" if set,
        /// A token.
        auth_token: String = "auth_token" if set,
        /// The server's id.
        server_id: String = "server_id" if set,
        /// The domain of the server's JetStream.
        domain: String = "domain" if set,
        /// The server's name.
        name: String = "name" if set,
        /// The server wants to be the hub.
        is_hub: bool = "is_hub" if set,
        /// The name of the server's cluster.
        cluster: String = "cluster" if set,
        /// Whether the server takes messages with headers.
        headers: bool = "headers" if set,
        /// Whether the leafnode's account has JetStream.
        jetstream: bool = "jetstream" if set,
        /// Subjects whose messages the leafnode does not want.
        deny_pub: Vec<String> = "deny_pub" if set,
        /// The server does not want the interest of other leafnodes.
        isolate: bool = "isolate" if set,
        /// The compression mode that the leafnode has chosen.
        compress_mode: String = "compress_mode" if set,
        /// Sent only by a gateway that has connected to the wrong port.
        gateway: String = "gateway" if set,
        /// The account to which the connection is bound on the leafnode's side.
        remote_account: String = "remote_account" if set,
        /// See [`Info::proto`].
        protocol: i64 = "protocol" if set,
        /// Only clients send a language, so this field reveals a client on the wrong port.
        lang: String = "lang" if set,
        /// Not allowed.
        account: String = "account" if set,
        /// Not allowed.
        new_account: bool = "new_account" if set,
        /// The signature of a trusted proxy.
        proxy_sig: String = "proxy_sig" if set,
        /// See [`Info::link_extensions`].
        link_extensions: bool = "link_extensions" if set,
    }
}
