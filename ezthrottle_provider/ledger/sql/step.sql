-- Applies a step (steps.py has the rule). The twin of lua/step.lua.
--
-- A step is one INSERT into the view `part`, with a row for each entry and then one for each row of usage. One statement
-- is one call into SQLite, so the file's lock is never held while its holder waits for Python's GIL. An entry that
-- rejects aborts the statement. Afterwards `answer` has the counts, by the position of their entries.
--
-- All of this belongs to one connection. Nothing here is stored in the file. The constants are those of steps.py.

-- A row of usage has its customer in `account`, its tier in `label` and its month in `kind`. Its three counts follow.
CREATE TEMP VIEW part (
    now, may_reject, position, is_entry,
    account, label, kind, amount, length_s, ends, "check", cost, opens, estimate, alert_at, holds_open, is_sample, spare
) AS SELECT 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0;

-- `weighted` is what a sliding window counter adds for its previous window.
CREATE TEMP TABLE answer (
    position INTEGER PRIMARY KEY,
    label, ends, used, previous, weighted, open, opened_at, mean, alerted, is_over DEFAULT 0, is_alert DEFAULT 0
);

-- These views are subroutines: an INSERT calls one.
CREATE TEMP VIEW roll (now, account, label, kind, length_s) AS SELECT 0, 0, 0, 0, 0;
CREATE TEMP VIEW hit (now, position, account, label, amount, length_s, cost) AS SELECT 0, 0, 0, 0, 0, 0, 0;

CREATE TEMP TRIGGER apply_entry INSTEAD OF INSERT ON part WHEN new.is_entry BEGIN
    INSERT INTO roll SELECT new.now, new.account, new.label, new.kind, new.length_s WHERE new.kind != 'fixed-window';

    -- Read the counter. It has no `ends` if its window is not running. The clock may have been set back.
    REPLACE INTO answer (position, label, ends, used, previous, weighted, open, opened_at, mean, alerted)
    SELECT
        new.position,
        name,
        CASE WHEN new.length_s
            THEN min(ends, new.now + new.length_s * (1 + (new.kind = 'sliding-window-counter'))) ELSE ends END,
        ifnull(used, 0),
        ifnull(previous, 0),
        CASE WHEN previous THEN CAST(previous * min(1, (ends - new.now) / new.length_s - 1) AS INTEGER) ELSE 0 END,
        CASE WHEN opened_at > new.now - 60 THEN open ELSE 0 END,
        ifnull(opened_at, 0),
        ifnull(mean, 0),
        ifnull(alerted, 0)
    FROM (
        SELECT CASE
            WHEN new.spare = '' THEN new.label
            WHEN EXISTS (SELECT 1 FROM ezthrottle_counts WHERE account = new.account AND label = new.label) THEN new.label
            WHEN EXISTS (SELECT 1 FROM ezthrottle_counts WHERE account = new.account AND label = new.spare) THEN new.spare
            WHEN (SELECT count(*) FROM ezthrottle_counts WHERE account = new.account AND length(label) > 2) < 32
                THEN new.label
            ELSE new.spare
        END AS name
    ) LEFT JOIN ezthrottle_counts ON account = new.account AND label = name AND ends > new.now;

    UPDATE answer SET is_over = CASE WHEN new."check" = 2 AND new.may_reject THEN RAISE(ABORT, 'no room') ELSE 1 END
    WHERE position = new.position AND new."check" AND NOT (
        used + weighted + open * new.estimate < new.amount AND used + weighted + new.cost <= new.amount
    );

    -- A refund begins no window, unless the calendar has begun it.
    UPDATE answer SET
        ends = CASE
            WHEN new.kind = 'moving-window' THEN new.now + new.length_s
            WHEN new.kind = 'sliding-window-counter' THEN ifnull(ends, new.now + 2 * new.length_s)
            ELSE ifnull(ends, new.ends) END,
        used = CASE WHEN new.kind = 'fixed-window' THEN round(used + new.cost, 9) ELSE max(0, used + new.cost) END,
        previous = max(0, previous + min(0, used + new.cost)),
        open = max(0, open + new.opens),
        opened_at = CASE WHEN new.opens > 0 THEN new.now ELSE opened_at END,
        mean = CASE WHEN NOT new.is_sample THEN mean WHEN mean THEN mean + (new.cost - mean) / 8.0 ELSE new.cost END,
        is_alert = new.alert_at AND alerted != new.amount
            AND used + weighted - new.holds_open * open < new.alert_at
            AND used + weighted + new.cost - new.holds_open * max(0, open + new.opens) >= new.alert_at
    WHERE position = new.position AND (new.cost OR new.opens)
        AND (ends IS NOT NULL OR new.cost > 0 OR new.opens > 0 OR NOT new.length_s);

    REPLACE INTO ezthrottle_counts
    SELECT
        new.account, label, new.kind, ends, used, previous, open, opened_at, mean,
        CASE WHEN is_alert THEN new.amount ELSE alerted END
    FROM answer WHERE position = new.position AND (new.cost OR new.opens) AND ends IS NOT NULL;

    INSERT INTO hit SELECT new.now, new.position, new.account, new.label, new.amount, new.length_s, new.cost
    WHERE new.kind = 'moving-window';
END;

-- Brings a rolling window or a bucket up to the present.
CREATE TEMP TRIGGER roll INSTEAD OF INSERT ON roll BEGIN
    DELETE FROM ezthrottle_counts WHERE new.kind = 'keyed' AND account = new.account AND ends <= new.now;

    -- A sliding window counter ends one length after its current window.
    UPDATE ezthrottle_counts SET previous = used, used = 0, ends = ends + new.length_s
    WHERE new.kind = 'sliding-window-counter' AND account = new.account AND label = new.label
        AND ends > new.now AND ends < new.now + new.length_s;

    DELETE FROM ezthrottle_hits
    WHERE new.kind = 'moving-window' AND account = new.account AND label = new.label AND at <= new.now - new.length_s;
    UPDATE ezthrottle_counts SET used = max(0, used - changes())
    WHERE changes() AND account = new.account AND label = new.label;
END;

-- Adds hits to a moving window or takes the latest back, and answers when its count falls.
CREATE TEMP TRIGGER hit INSTEAD OF INSERT ON hit BEGIN
    INSERT INTO ezthrottle_hits SELECT new.account, new.label, new.now FROM (
        WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < new.cost)
        SELECT n FROM numbers WHERE new.cost > 0
    );
    DELETE FROM ezthrottle_hits WHERE rowid IN (
        SELECT rowid FROM ezthrottle_hits WHERE account = new.account AND label = new.label
        ORDER BY at DESC LIMIT max(0, -CAST(new.cost AS INTEGER))
    );
    UPDATE answer SET ends = new.length_s + (
        SELECT at FROM ezthrottle_hits WHERE account = new.account AND label = new.label ORDER BY at
        LIMIT 1 OFFSET (SELECT max(0, CAST(used - new.amount AS INTEGER)) FROM answer WHERE position = new.position)
    ) WHERE position = new.position;
END;

-- `position` is the number of entries, and the three counts are in `amount`, `length_s` and `ends`.
CREATE TEMP TRIGGER add_usage INSTEAD OF INSERT ON part WHEN NOT new.is_entry BEGIN
    INSERT INTO ezthrottle_usage VALUES (
        new.kind, new.account, new.label, new.amount,
        new.length_s + new.amount * EXISTS (SELECT 1 FROM answer WHERE position < new.position AND is_over)
    ) ON CONFLICT (month, customer, tier) DO UPDATE
    SET requests = requests + excluded.requests, over_quota = over_quota + excluded.over_quota;

    INSERT INTO ezthrottle_tokens SELECT new.kind, new.account, new.label, new.ends WHERE new.ends
    ON CONFLICT (month, customer, tier) DO UPDATE SET tokens = tokens + excluded.tokens;
END;
