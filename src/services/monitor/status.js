// Live figures from /statusz of the same server; nothing is loaded from anywhere else.
(function () {
  "use strict";
  var base = document.body.getAttribute("data-base");

  function at(id) {
    return document.getElementById(id);
  }

  function set(id, text) {
    at(id).textContent = text;
  }

  function short(n, names, step) {
    var power = 0;
    while (n >= step && power < names.length - 1) {
      n /= step;
      power += 1;
    }
    return n.toFixed(n >= 100 || n === Math.round(n) ? 0 : 1) + names[power];
  }

  function count(n) {
    return short(n, ["", "K", "M", "G", "T"], 1000);
  }

  function bytes(n) {
    return short(n, [" B", " KB", " MB", " GB", " TB", " PB"], 1024);
  }

  function many(n, one) {
    return count(n) + " " + one + (n === 1 ? "" : "s");
  }

  function time(seconds) {
    if (seconds < 60) return Math.round(seconds) + " s";
    if (seconds < 5400) return Math.round(seconds / 60) + " min";
    if (seconds < 129600) return Math.round(seconds / 3600) + " h";
    return Math.round(seconds / 86400) + " days";
  }

  function element(tag, text, kind) {
    var made = document.createElement(tag);
    made.textContent = text;
    if (kind) made.className = kind;
    return made;
  }

  // A row has a name, its main figure, a bar for that, and details: texts, or pairs of text and kind.
  function row(name, figure, part, kind, details) {
    var made = element("li", "", kind);
    made.style.setProperty("--part", Math.round(100 * part) + "%");
    var title = element("b", name);
    title.title = name;
    made.appendChild(title);
    made.appendChild(element("span", figure));
    var small = element("small", "");
    details.filter(Boolean).forEach(function (detail) {
      var pair = [].concat(detail);
      small.appendChild(element("span", pair[0], pair[1]));
    });
    made.appendChild(small);
    return made;
  }

  function list(id, rows, none) {
    var all = rows.length ? rows : [element("li", none, "none")];
    at(id).replaceChildren.apply(at(id), all);
  }

  // The account is left out where it is everybody's.
  function owner(account) {
    return account && account !== "$G" && "account " + account;
  }

  // What keeps a consumer behind, or how long it will still be.
  function outlook(c) {
    if (c.paused) return ["paused", "warn"];
    if (!c.asked && c.rate === 0 && c.pending > 0) return ["nobody asks for messages", "bad"];
    if (!c.behind) return ["keeps up", "good"];
    if (c.growth < 0) return ["catches up in " + time(c.pending / -c.growth), "good"];
    return c.growth > 0 ? ["falls behind by " + count(c.growth) + "/s", "bad"] : null;
  }

  function consumers(storage) {
    var most = Math.max.apply(null, storage.shown_consumers.map(function (c) { return c.pending; }).concat([1]));
    var rows = storage.shown_consumers.map(function (c) {
      return row(c.stream + " \u203a " + c.name, count(c.pending) + " waiting", c.pending / most, c.behind ? "late" : "", [
        outlook(c),
        "delivers " + count(c.rate) + "/s",
        c.unacknowledged && count(c.unacknowledged) + " unacknowledged",
        c.redelivered && count(c.redelivered) + " redelivered",
        c.idle > 10 && "last delivery " + time(c.idle) + " ago",
        owner(c.account)
      ]);
    });
    list("consumers", rows, storage.consumers ? "All " + count(storage.consumers) + " are up to date" : "No consumers");
    set("behind_count", storage.consumers ? storage.behind_count + " of " + count(storage.consumers) + " behind" : "");
  }

  function streams(storage) {
    var rows = storage.shown_streams.map(function (s) {
      var full = Math.max(s.max_messages > 0 ? s.messages / s.max_messages : 0, s.max_bytes > 0 ? s.bytes / s.max_bytes : 0);
      return row(s.name, many(s.messages, "message"), Math.min(full, 1), "", [
        bytes(s.bytes),
        full > 0 && Math.round(100 * full) + " % of its limit",
        s.rate > 0 && "grows by " + count(s.rate) + "/s",
        s.idle > 10 && "last message " + time(s.idle) + " ago",
        many(s.consumers, "consumer"),
        s.leader && "leader " + s.leader,
        owner(s.account)
      ]);
    });
    list("streams", rows, "No streams");
    set("streams_count", rows.length < storage.streams ? rows.length + " of " + count(storage.streams) : "");
    set("stored", bytes(storage.bytes));
    set("messages", many(storage.messages, "message"));
  }

  function cluster(c) {
    var online = c.servers.filter(function (s) { return !s.offline; }).length;
    set("servers_count", online + " of " + c.size + " online in " + c.name + ", " + c.quorum + " needed");
    list("servers", c.servers.map(function (s) {
      var role = s.name === c.leader ? "meta leader" : "online";
      return row(s.name, s.offline ? "offline" : role, s.offline ? 1 : 0, s.offline ? "late" : "", [
        s.own && "this server",
        s.own && "leads " + many(c.led_streams, "stream") + " and " + many(c.led_consumers, "consumer"),
        s.own && !c.leader && ["knows no meta leader", "bad"],
        s.silent > 3 && ["last heard " + time(s.silent) + " ago", "bad"],
        s.lag > 0 && ["lacks " + many(s.lag, "change"), "warn"]
      ]);
    }), "");
    set("degraded_count", c.degraded_count ? many(c.degraded_count, "stream") + " in need" : "");
    list("degraded", c.degraded.map(function (s) {
      var lacking = Math.min(s.offline.length + s.behind.length + s.unplaced, s.replicas);
      return row(s.name, s.replicas - lacking + " of " + many(s.replicas, "replica"), lacking / s.replicas, "late", [
        s.unavailable && ["no leader: takes no messages", "bad"],
        s.offline.length && ["offline: " + s.offline.join(", "), "bad"],
        s.behind.length && ["behind: " + s.behind.join(", "), "warn"],
        s.unplaced && ["no server for " + many(s.unplaced, "replica"), "warn"],
        s.leader && "leader " + s.leader,
        owner(s.account)
      ]);
    }), "No replica is known to be behind or missing");
  }

  function traffic(messages, size) {
    return count(messages) + "/s" + (size >= 1024 ? " (" + bytes(size) + "/s)" : "");
  }

  function clients(all) {
    list("clients", all.map(function (c) {
      return row(c.name || c.address, Math.round(100 * c.share) + " %", c.share, "", [
        c.rates[0] > 0 && "publishes " + traffic(c.rates[0], c.rates[1]),
        c.rates[2] > 0 && "receives " + traffic(c.rates[2], c.rates[3]),
        c.rates[0] + c.rates[2] === 0 && "quiet",
        c.pending_bytes > 65536 && [bytes(c.pending_bytes) + " not read yet", "bad"],
        c.user && c.user !== "[REDACTED]" && "user " + c.user,
        owner(c.account),
        c.name && c.address,
        c.lang,
        "id " + c.cid
      ]);
    }), "No connections");
  }

  function chart(rates, interval) {
    var points = Math.max(rates.length, 2);
    var top = Math.max.apply(null, rates.map(function (r) { return Math.max(r[0], r[2]); }).concat([1]));
    // Both lines have one scale: their heights can be compared.
    [["line_in", 0], ["line_out", 2]].forEach(function (line) {
      var drawn = rates.map(function (r, n) {
        return ((300 * n) / (points - 1)).toFixed(1) + "," + (58 - (56 * r[line[1]]) / top).toFixed(1);
      });
      at(line[0]).setAttribute("points", drawn.join(" "));
    });
    set("top", count(top) + "/s");
    set("since", rates.length ? time(rates.length * interval) + " ago" : "");
    var last = rates[rates.length - 1] || [0, 0, 0, 0];
    set("in_msgs", count(last[0]) + "/s");
    set("in_bytes", bytes(last[1]) + "/s");
    set("out_msgs", count(last[2]) + "/s");
    set("out_bytes", bytes(last[3]) + "/s");
  }

  function alerts(status) {
    var days = status.certificate_days;
    var all = [
      !status.healthy && [status.error || "The server is not well", "bad"],
      days < 0 && ["The certificate has expired", "bad"],
      days >= 0 && days < 30 && ["The certificate expires in " + many(days, "day"), days < 7 ? "bad" : "warn"],
      status.slow_consumers > 0 && [many(status.slow_consumers, "connection") + " closed for reading too slowly", "warn"]
    ];
    at("alerts").replaceChildren.apply(at("alerts"), all.filter(Boolean).map(function (alert) {
      return element("li", alert[0], alert[1]);
    }));
  }

  function show(status) {
    var name = status.name || "NATS server";
    set("name", name);
    document.title = name;
    set("id", status.id);
    set("state", status.healthy ? "live" : "in trouble");
    at("state").className = status.healthy ? "good" : "bad";
    var days = status.certificate_days;
    set("uptime", "up " + status.uptime + (days >= 30 ? ", certificate good for " + days + " days" : ""));
    set("connections", count(status.connections));
    set("subscriptions", many(status.subscriptions, "subscription"));
    set("memory", bytes(status.memory));
    set("cpu", status.cpu + " %");
    set("cores", "of " + 100 * status.cores + " %");
    alerts(status);
    at("cluster").hidden = !status.cluster;
    if (status.cluster) cluster(status.cluster);
    clients(status.clients);
    chart(status.traffic, status.interval);
    if (status.jetstream) {
      consumers(status.jetstream);
      streams(status.jetstream);
    } else {
      ["consumers", "streams"].forEach(function (id) {
        list(id, [], "JetStream is off: -js switches it on");
      });
      set("stored", "-");
    }
  }

  function refresh() {
    fetch(base + "/statusz", { cache: "no-store" })
      .then(function (answer) {
        if (!answer.ok) throw new Error("status " + answer.status);
        return answer.json();
      })
      .then(show)
      .catch(function (error) {
        set("state", "no answer: " + error.message);
        at("state").className = "bad";
      })
      .then(function () {
        setTimeout(refresh, 2000);
      });
  }

  refresh();
})();
