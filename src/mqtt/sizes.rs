#[test]
fn sizes() {
    macro_rules! size { ($($t:ty),* $(,)?) => { $(println!("{:>6} {}", size_of::<$t>(), stringify!($t));)* } }
    size!(
        super::Connection,
        crate::client::Client,
        crate::client::ClientShared,
        super::session::Session,
        super::deliveries::Deliveries,
        super::connection::Peer,
        super::publishing::Target,
        super::publishing::Staged,
        crate::subscription::Subscription,
        super::receiver::Receiver,
        super::receiver::Filter,
        eventloop::Egress,
        crate::worker::Connection,
        super::subscribing::Subscribing
    );
}
