//! Queue groups with members behind leafnodes.

use crate::topology::{Topology, for_each, run};
use support::{Wire, wait_until};

#[test]
fn the_nearest_queue_member_gets_the_message_regardless_of_other_subscribers() {
    run("start US gateway=US hub sys
        start EU gateway=EU:US hub sys
        start LU remote=US
        start LE remote=EU
        sub far LE job.* q
        let check each EU US LU: sub q%_ %_ job.* q; pub LU job.1 => q%_
        %check
        close qEU,qUS,qLU
        sub a LU job.>
        %check a
        close qEU,qUS,qLU
        sub b US job.>
        %check a b
        close qEU,qUS,qLU
        sub c EU job.>
        %check a b c
        close qEU,qUS,qLU
        sub d LE job.>
        sub other LE job.* r
        %check a b c d other
        close a,b,c,qEU,qUS
        pub LU job.1 => qLU d other");
}

#[test]
#[ignore = "long"]
fn every_hub_balances_messages_across_the_queue_members_of_a_leaf_cluster() {
    for_each(
        &["H2", "H1"],
        "start H1 H2 H3 cluster=H:H1 hub
        start L1 cluster=L remote=H1
        start L2 cluster=L:L1 remote=%1
        start L3 cluster=L:L1 remote=H3
        peers L1,L2,L3=2
        leafs L1,L2,L3=1
        sub a L1 job q
        sub b L2 job q
        pub H1,H2,H3 job => a+b@50",
    );
}

#[test]
fn a_request_stays_in_a_leaf_cluster_that_has_a_queue_member() {
    run("start H hub
        start L1 L2 cluster=L:L1 remote=H
        sub h H svc q
        sub l L1 svc q
        interest L2 svc 2
        interest H,L1 svc 1
        each 1..5: ask L2 svc => l");
}

#[test]
#[ignore = "long"]
fn the_middle_cluster_of_a_chain_prefers_its_own_queue_members() {
    run("start D1 D2 cluster=D:D1 gateway=D sys
        each 1 2: start C%_ cluster=C:C1 gateway=C:D%_ hub sys; \
            start B%_ cluster=B:B1 hub remote=C%_; start A%_ cluster=A:A1 remote=B%_
        let own sub b1 B1 job q; pub B1,B2 job => b1; sub b2 B2 job q; \
            pub B1,B2 job => b1|b2; close b1; pub B1,B2 job => b2; close b2
        each 1 2: sub a A%_ job q; sub d D1 job q; pub B1,B2 job => a+d; %own; close d; \
            sub d D2 job q; pub B1,B2 job => a+d; %own; close a,d
        each 1 2: sub a%_ A%_ job q; sub d%_ D%_ job q
        each 1: pub B1,B2 job => a1+a2+d1+d2; %own");
}

#[test]
#[ignore = "long"]
fn queue_weights_in_a_super_cluster_track_unsubscribes_kills_and_reconnects() {
    run("start B1 cluster=B gateway=B hub{no_advertise: true} sys
        start C gateway=C:B1 hub sys
        gateways C=1/1
        line R B1.route
        line P B1.leaf
        start B2 cluster=B:R gateway=B hub{no_advertise: true} sys
        start D remote=C
        start A1 A2 cluster=A:A1 remote=P
        start O1 O2 remote=B2
        # A new leafnode is told the sum.
        let sum leaf w B1 {}; w~ LS+ job q %_; interest C,D job 1
        each 3: sub a1 A1 job q *3; %sum
        each 5: sub a2 A2 job q *2; %sum
        each 7: sub o1 O1 job q *2; %sum
        each 8: sub o2 O2 job q; %sum
        each 6: kill O1; %sum
        each 3: kill A1; %sum
        each 2 1: unsub a2; %sum
        close o2
        interest A2,O2,B1,B2,C,D job 0
        each 5: sub b2 B2 job q *3; sub b1 B1 job q *2; %sum
        each 2: kill B2; %sum
        close b1
        interest A2,B1,C,D job 0
        each 2: sub a2 - job q *2; %sum; cut P; pub C job => a2; %sum
        each 1: unsub a2; %sum; pub C job => a2
        kill A2
        interest B1,C,D job 0
        restart B2
        each 2: sub b2 B2 job q *2; %sum; cut R; pub C job => b2; %sum
        each 1: unsub b2; %sum; pub C,D job => b2");
}

#[test]
#[ignore = "long"]
fn a_restarted_hub_does_not_echo_a_leaf_clusters_queue_interest_back_to_it() {
    for_each(
        &["", r#"accounts: ["$G"]"#],
        "start H1 H2 cluster=H:H1,H2{%1} hub{no_advertise: true}
        each 1 2: start L%_ cluster=L:L1{%1} remote=H%_
        sub l L2 job q *3
        interest H1,H2,L1 job 1
        restart H1
        unsub l
        pub H1 job => l
        sub marker H1 marker
        pub L1 marker => marker
        see L1 /leafz?subs=1 leafs.0.name=H1 leafs.0.subscriptions_list!job
        unsub l,l
        interest H1,H2,L1,L2 job 0
        each L2 H2: sub s %_ job q *3; interest L1 job 1; close s; interest H1,H2,L1,L2 job 0",
    );
}

#[test]
#[ignore = "long"]
fn a_request_of_a_leaf_cluster_is_served_once_in_a_super_cluster() {
    run("start A1 A2 A3 cluster=A:A1 gateway=A hub sys
        start B1 B2 B3 cluster=B:B1 gateway=B:A1 hub sys
        sub a A2 svc q
        sub b B2 svc q
        start L1 cluster=L remote=A1
        each A3 B3: start L2 cluster=L:L1 remote=%_; peers L2=1; ask L1,L2 svc => a|b");
}

#[test]
#[ignore = "long"]
fn a_leafnodes_request_to_an_imported_service_is_served_in_its_hubs_cluster_if_possible() {
    run(r#"let words hub accounts=SYS account=X{exports: [{ service: "svc.*" }]} \
            account=Y{imports: [{ service: { account: X, subject: svc.y }, to: ask }]}
        each A B C: start %_1 %_2 %_3 cluster=%_:%_1 gateway=%_:A/A1 %words; \
            start L%_ remote=y@%_2
        sub sA A1/x svc.* q
        ask B2/y ask => sA
        ask LB ask => sA
        each B C: sub s%_ %_1/x svc.* q
        each A B C: ask %_3/y ask => s%_; ask L%_ ask => s%_
        each 2 3: sub s%_ A%_/x svc.* q
        ask LA ask => sA+s2+s3"#);
}

#[test]
fn a_mapped_service_in_a_leaf_cluster_gets_a_request_once() {
    run(r#"start H hub
        start L1 L2 L3 cluster=L:L1 remote=H{account: Y} \
            account=X{mappings { "x.>": ">" }, exports: [{ service: "x.>" }]} \
            account=Y{imports: [{ service: { account: X, subject: "x.>" } }]}
        leafs H=3
        peers L1,L2,L3=2
        sub s L2/x svc q
        ask H x.svc => s:svc"#);
}

#[test]
#[ignore = "long"]
fn a_leaf_cluster_balances_a_queue_group_between_two_clusters_by_weight() {
    for (of_a, of_b, third) in
        [("p", "q", ""), ("x", "x", "remote=x@B3{deny_exports: [job, done], deny_imports: done}")]
    {
        let mut topology = Topology::default();
        topology.set("1", of_a).set("2", of_b).set("3", third).run(
            "let words hub accounts=SYS accounts=P,Q{exports: [{ stream: job }], \
            imports: [{ stream: { account: X, subject: done } }]} \
            account=X{exports: [{ stream: done }], \
            imports: [{ stream: { account: P, subject: job } }, { stream: { account: Q, \
            subject: job } }]}
        each A B: start %_1 %_2 %_3 cluster=%_:%_1 gateway=%_:A/A1 %words
        each 1..3: start L%_ cluster=L:L1 remote=p@A%_ remote=q@B%_ %3
        sub a A2/%1 job q
        sub b B3/%2 job q
        pub L1,L2 job => a+b@50
        sub b - job q *8
        pub L1,L2 job => a+b@85
        sub a - job q *35
        pub L3 job => a+b@20
        each 1..33: unsub a; pub L1 job => a|b
        pub L1 job => a+b@72
        each 1..3: sub r%_ L%_ done q *3
        pub A1,B2/x done => r1|r2|r3
        close a,b",
        );
        assert_members_leave_without_a_loss(&mut topology, [("A2", of_a), ("B3", of_b)]);
    }
}

/// Twenty queue members join at each place. All but one of the members at the first place then
/// leave while `L1` publishes.
fn assert_members_leave_without_a_loss(topology: &mut Topology, places: [(&str, &str); 2]) {
    let mut members = places.map(|(server, user)| {
        let mut wire = topology.server(server).client(&format!(r#""user":"{user}","pass":"p""#));
        (1..=20).for_each(|sid| wire.send(format!("SUB job q {sid}\r\n")));
        wire
    });
    let mut publisher = topology.server("L1").client("");
    let take = |wire: &mut Wire, body| wire.sync().iter().filter(|line| *line == body).count();
    let mut is_reached = [false; 2];
    wait_until("interest of both places", || {
        publisher.send("PUB job 5\r\nprobe\r\n");
        (0..2).for_each(|n| is_reached[n] |= take(&mut members[n], "probe") > 0);
        (is_reached == [true; 2]).then_some(())
    });
    let mut counts = [0; 2];
    for n in 1..=200 {
        publisher.send("PUB job 4\r\nwork\r\n".repeat(5));
        if n < 20 {
            members[0].send(format!("UNSUB {n}\r\n"));
        }
        publisher.sync();
        counts[0] += take(&mut members[0], "work");
    }
    wait_until("all messages", || {
        (0..2).for_each(|n| counts[n] += take(&mut members[n], "work"));
        (counts[0] + counts[1] >= 1_000).then_some(())
    });
    assert!(counts[0] < counts[1] && counts[0] + counts[1] == 1_000, "{counts:?}");
}

#[test]
#[ignore = "long"]
fn imported_queue_interest_of_a_leaf_cluster_is_removed_from_all_hubs_on_unsubscribe() {
    run("start H1 H2 H3 cluster=H:H1 hub account=X{exports: [{ stream: done }]} \
            accounts=P,Q{imports: [{ stream: { account: X, subject: done } }]}
        start L1 L2 L3 cluster=L:L1 remote=p@H1,p@H2,p@H3
        each 1..2: sub s L2 done q *4; pub H1,H2,H3/x done => s; unsub s,s,s,s; \
            interest H1,H2,H3 done 0; restart L2");
}
