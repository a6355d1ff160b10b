#[test]
fn sizes() {
    macro_rules! size { ($($t:ty),* $(,)?) => { $(println!("{:>6} {}", size_of::<$t>(), stringify!($t));)* } }
    size!(
        super::Connection,
        crate::connections::client::Client,
        crate::core::peers::ClientShared,
        super::session::Session,
        super::deliveries::Deliveries,
        super::connection::Peer,
        super::publishing::Target,
        super::publishing::Staged,
        crate::core::subscription::Subscription,
        super::receiver::Receiver,
        super::receiver::Filter,
        eventloop::Egress,
        crate::connections::worker::Connection,
        super::subscribing::Subscribing
    );
}
