//! Tests of single rules of routes. Whole clusters are tested in `links::sim`.

use super::*;

const NOW: Time = Duration::from_secs(5);

fn settings(id: &str) -> Settings {
    let info = Info {
        server_id: id.to_owned(),
        server_name: id.to_owned(),
        go: "rust".to_owned(),
        cluster: "C".to_owned(),
        headers: true,
        lnoc: true,
        lnocu: true,
        route_pool_size: 3,
        ..Info::default()
    };
    Settings { info, pool_size: 3, ..Settings::default() }
}

/// Returns a server with one accepted connection, which has sent CONNECT.
fn accepting(settings: Settings) -> (Routes, ConnectionId) {
    let (mut routes, id) = (Routes::new(settings, 1), ConnectionId(1));
    routes.accepted(id, "10.0.0.2:5000", NOW);
    let connect = PeerConnect { cluster: "C".to_owned(), headers: true, ..PeerConnect::default() };
    routes.connect(id, &connect, true, NOW);
    routes.take_commands(id);
    (routes, id)
}

use parser::link::PeerConnect;

fn closed_for(commands: &[Command]) -> Option<(Option<&str>, Reason)> {
    let text = commands.iter().find_map(|command| match command {
        Command::Fail(text) => Some(text.as_str()),
        _ => None,
    });
    commands.iter().find_map(|command| match command {
        Command::Close(reason) => Some((text, *reason)),
        _ => None,
    })
}

#[test]
fn accounts_map_to_the_same_pool_indexes_as_on_all_other_servers() {
    for (account, size, index) in
        [("$G", 3, 2), ("$SYS", 3, 0), ("APP", 3, 1), ("TWO", 5, 2), ("$G", 1, 0)]
    {
        assert_eq!(pool_index(account, size), index, "{account} of {size}");
    }
    assert_eq!(pool_index("$G", -1), 0);
}

#[test]
fn an_invalid_route_connect_is_refused_with_the_go_servers_error_text() {
    let connect = |change: fn(&mut PeerConnect)| {
        let mut connect = PeerConnect { cluster: "C".to_owned(), ..PeerConnect::default() };
        change(&mut connect);
        connect
    };
    let table = [
        (
            connect(|c| c.lang = "go".into()),
            "attempted to connect to route port",
            Reason::WrongPort,
        ),
        (
            connect(|c| c.gateway = "G".into()),
            "Rejecting connection from gateway \"G\" on the Route port",
            Reason::WrongGateway,
        ),
        (
            connect(|c| c.cluster = "D".into()),
            "Rejecting connection, cluster name \"D\" does not match \"C\"",
            Reason::ClusterNameConflict,
        ),
        (
            connect(|c| c.account = "A".into()),
            "Authorization Violation",
            Reason::AuthenticationViolation,
        ),
    ];
    for (connect, text, reason) in table {
        let (mut routes, id) = (Routes::new(settings("A"), 1), ConnectionId(1));
        routes.accepted(id, "10.0.0.2:5000", NOW);
        routes.connect(id, &connect, true, NOW);
        assert_eq!(closed_for(&routes.take_commands(id)), Some((Some(text), reason)));
    }
}

#[test]
fn generated_cluster_name_is_replaced_by_the_peers_configured_name() {
    let mut own = settings("A");
    own.info.cluster_dynamic = true;
    let (mut routes, id) = (Routes::new(own, 1), ConnectionId(1));
    routes.accepted(id, "10.0.0.2:5000", NOW);
    let connect = PeerConnect { cluster: "B".to_owned(), ..PeerConnect::default() };
    routes.connect(id, &connect, true, NOW);
    assert_eq!(closed_for(&routes.take_commands(id)), None);
    assert!(routes.take_effects().contains(&Effect::Named("B".to_owned())));
    assert!(!routes.settings().info.cluster_dynamic, "somebody has chosen the name");
}

#[test]
fn invalid_pool_indexes_and_unpinned_accounts_are_refused() {
    let peer = |change: fn(&mut Info)| {
        let mut info = settings("B").info;
        info.route_pool_idx = 1;
        change(&mut info);
        info
    };
    let table = [
        (peer(|i| i.route_pool_idx = 3), "Invalid route pool index: 3 - pool size is 3"),
        (peer(|i| i.route_pool_idx = -1), "Invalid route pool index: -1 - pool size is 3"),
        (peer(|i| i.route_account = "X".into()), "No route for account \"X\""),
        (
            peer(|i| (i.route_pool_size, i.route_account) = (0, "X".into())),
            "Not possible to have a dedicated route for account \"X\" between those servers",
        ),
    ];
    for (info, text) in table {
        let (mut routes, id) = accepting(settings("A"));
        routes.info(id, info, NOW);
        let commands = routes.take_commands(id);
        assert_eq!(closed_for(&commands), Some((Some(text), Reason::ProtocolViolation)));
    }
}

#[test]
fn peer_without_route_pooling_gets_a_single_connection_for_all_accounts() {
    let (mut routes, id) = accepting(settings("A"));
    let info = Info { server_id: "X".to_owned(), ..Info::default() };
    routes.info(id, info.clone(), NOW);
    let commands = routes.take_commands(id);
    let registered = commands.iter().find_map(|command| match command {
        Command::Register(registration) => Some(registration.slot.clone()),
        _ => None,
    });
    assert_eq!(registered, Some(RouteSlot::Everything), "{commands:?}");
    let second = ConnectionId(2);
    routes.accepted(second, "10.0.0.2:5001", NOW);
    routes.connect(
        second,
        &PeerConnect { cluster: "C".into(), ..PeerConnect::default() },
        true,
        NOW,
    );
    routes.take_commands(second);
    routes.info(second, info, NOW);
    let duplicate = closed_for(&routes.take_commands(second)).map(|(_, reason)| reason);
    assert_eq!(duplicate, Some(Reason::DuplicateRoute));
}

#[test]
fn new_connection_for_the_same_pool_index_replaces_the_old_connection() {
    let (mut routes, id) = accepting(settings("A"));
    let info = Info { route_pool_idx: 1, ..settings("B").info };
    routes.info(id, info.clone(), NOW);
    routes.take_commands(id);
    let again = ConnectionId(2);
    routes.accepted(again, "10.0.0.2:5001", NOW);
    routes.connect(
        again,
        &PeerConnect { cluster: "C".into(), ..PeerConnect::default() },
        true,
        NOW,
    );
    routes.info(again, info, NOW);
    assert_eq!(closed_for(&routes.take_commands(id)).map(|c| c.1), Some(Reason::DuplicateRoute));
    assert_eq!(closed_for(&routes.take_commands(again)), None);
    let in_use = routes.remotes.values().map(|remote| remote.pool.len() + remote.accounts.len());
    assert_eq!(in_use.sum::<usize>(), 1);
}

#[test]
fn connect_urls_of_a_lame_duck_server_are_withdrawn_only_once() {
    let (mut routes, id) = accepting(settings("A"));
    let info = Info { connect_urls: vec!["10.0.0.2:4222".into()], ..settings("B").info };
    routes.info(id, info.clone(), NOW);
    routes.info(id, Info { ldm: true, ..info.clone() }, NOW);
    routes.closed(id, NOW);
    let effects = routes.take_effects();
    let urls = |wanted: fn(&Effect) -> Option<&Peer>| {
        effects.iter().find_map(wanted).map(|peer| peer.connect_urls.len())
    };
    assert_eq!(urls(|e| if let Effect::Joined(peer) = e { Some(peer) } else { None }), Some(1));
    assert_eq!(urls(|e| if let Effect::Leaving(peer) = e { Some(peer) } else { None }), Some(1));
    assert_eq!(urls(|e| if let Effect::Left(peer) = e { Some(peer) } else { None }), Some(0));
}

/// Regression test: a reload removed a route while further connections of its pool were being
/// established.
#[test]
fn removing_a_configured_route_closes_its_connection_during_the_handshake() {
    let there = Endpoint { address: "10.0.0.2:6222".to_owned(), user: None };
    let mut routes = Routes::new(Settings { routes: vec![there], ..settings("A") }, 1);
    routes.tick(NOW);
    let dial = routes.take_effects().into_iter().find_map(|effect| match effect {
        Effect::Dial(dial, _) => Some(dial),
        _ => None,
    });
    let id = ConnectionId(1);
    routes.dialed(id, dial.expect("an attempt"), "10.0.0.2:6222", NOW);
    routes.take_commands(id);
    routes.set_routes(Vec::new(), NOW);
    assert_eq!(closed_for(&routes.take_commands(id)), Some((None, Reason::RouteRemoved)));
}

#[test]
fn pauses_between_attempts_double_with_connect_backoff() {
    let there = Endpoint { address: "10.0.0.2:6222".to_owned(), user: None };
    let settings = Settings { routes: vec![there], connect_backoff: true, ..settings("A") };
    let (mut routes, mut now) = (Routes::new(settings, 1), NOW);
    for seconds in [1, 2, 4, 8, 16, 30, 30] {
        routes.tick(now);
        let Some(Effect::Dial(dial, _)) = routes.take_effects().pop() else { panic!("no attempt") };
        routes.dial_failed(&dial, now);
        now += std::time::Duration::from_secs(seconds);
        assert_eq!(routes.deadline(), Some(now));
    }
}

#[test]
fn server_counts_as_joining_until_its_route_pools_are_full_or_a_timeout_passes() {
    let add_route = |routes: &mut Routes, index: u8| {
        let id = ConnectionId(index.into());
        routes.accepted(id, "10.0.0.2:5000", NOW);
        let connect = PeerConnect { cluster: "C".to_owned(), ..PeerConnect::default() };
        routes.connect(id, &connect, true, NOW);
        routes.info(id, Info { route_pool_idx: index.into(), ..settings("B").info }, NOW);
    };
    let mut routes = Routes::new(settings("A"), 1);
    for index in 0..3 {
        add_route(&mut routes, index);
        assert_eq!(routes.is_joining(NOW), index < 2);
        assert!(!routes.is_joining(NOW + Duration::from_secs(5)));
    }
    routes.closed(ConnectionId(1), NOW);
    assert!(!routes.is_joining(NOW));
}

/// Simulates a load balancer that passes the dials of "A" to these servers in turn. The last answer
/// must lead to another dial, but only after a pause.
fn assert_redials_after_a_pause(answering: &[&str]) {
    let take_dial = |routes: &mut Routes| {
        routes.take_effects().into_iter().find_map(|effect| match effect {
            Effect::Dial(dial, _) => Some(dial),
            _ => None,
        })
    };
    let balancer = Endpoint { address: "10.0.0.9:6222".to_owned(), user: None };
    let mut routes = Routes::new(Settings { routes: vec![balancer], ..settings("A") }, 1);
    routes.tick(NOW);

    for (number, server) in (1..).zip(answering) {
        let id = ConnectionId(number);
        let dial = take_dial(&mut routes).expect("an attempt");
        routes.dialed(id, dial, "10.0.0.9:6222", NOW);
        routes.info(id, settings(server).info, NOW);
        if closed_for(&routes.take_commands(id)).is_some() {
            routes.closed(id, NOW);
        } else {
            routes.pong(id, NOW);
        }
    }

    let later = NOW + Duration::from_secs(1);
    assert!(take_dial(&mut routes).is_none());
    assert_eq!(routes.deadline(), Some(later));
    routes.tick(later);
    assert!(take_dial(&mut routes).is_some());
}

#[test]
fn pool_dial_is_retried_after_a_pause_if_the_server_reaches_itself() {
    assert_redials_after_a_pause(&["B", "A"]);
}

#[test]
fn pool_dial_is_retried_after_a_pause_if_the_reached_server_has_a_full_pool() {
    assert_redials_after_a_pause(&["B", "C", "C", "C", "C"]);
}

/// Regression test: a mistaken route to another cluster was redialed, even though that cluster had
/// been stopped and its configuration corrected.
#[test]
fn a_lost_server_of_another_cluster_is_redialed_only_if_it_is_configured() {
    for (explicit, foreign, redials) in [(false, "X", true), (false, "B", false), (true, "B", true)]
    {
        let (mut routes, id) = (Routes::new(settings("A"), 1), ConnectionId(1));
        routes.add_target(
            Endpoint { address: "10.0.0.2:6222".to_owned(), user: None },
            explicit,
            0,
        );
        routes.tick(NOW);
        let Some(Effect::Dial(dial, _)) = routes.take_effects().pop() else { panic!("no attempt") };
        routes.dialed(id, dial, "10.0.0.2:6222", NOW);
        routes.info(id, settings("B").info, NOW);
        routes.pong(id, NOW);

        routes.set_foreign(vec![foreign.to_owned()]);
        routes.closed(id, NOW);
        assert_eq!(routes.missing().len(), usize::from(redials), "{explicit}, {foreign}");
    }
}

#[test]
fn additional_addresses_of_a_hostname_are_dialed_after_a_delay() {
    let dials = |routes: &mut Routes| -> Vec<(Dial, String)> {
        let dial_of = |effect| match effect {
            Effect::Dial(dial, endpoint) => Some((dial, endpoint.address)),
            _ => None,
        };
        routes.take_effects().into_iter().filter_map(dial_of).collect()
    };
    let mut routes = Routes::new(settings("A"), 1);
    routes.set_routes(vec![Endpoint { address: "nats:6222".to_owned(), user: None }], NOW);
    let (first, _) = dials(&mut routes).remove(0);

    routes.resolved(&first, vec!["10.0.0.3:6222".to_owned()], NOW);
    routes.tick(NOW);
    assert!(dials(&mut routes).is_empty());

    let due = routes.deadline().expect("a dial is scheduled");
    routes.tick(due);
    assert_eq!(dials(&mut routes)[0].1, "10.0.0.3:6222");
}
