-- The short form of a prepared step (prepared.py). The twin of lua/short_step.lua. It uses the views of step.sql.
--
-- Each inserted row has an entry, a pin and a swap, any of which may be NULL. The first also has the row of usage.

CREATE TEMP VIEW short_part (
    now, position, account, label, length_s, onwards, events, pin, period, customer, day_starts, terms_id,
    swapped, state_before, state_after, state_ends
) AS SELECT 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0;

CREATE TEMP TRIGGER apply_short_part INSTEAD OF INSERT ON short_part BEGIN
    UPDATE ezthrottle_counts SET
        used = CASE WHEN ends > new.now THEN used + 1 ELSE 1 END,
        ends = CASE WHEN ends > new.now THEN ends ELSE new.now + new.length_s END
    WHERE account = new.account AND label = new.label AND NOT open AND typeof(used) = 'integer' AND CASE
        WHEN ends > new.now THEN used + 1 < new.onwards AND NOT instr(new.events, ' ' || (used + 1) || ' ')
            AND (NOT new.length_s OR ends <= new.now + new.length_s)
        ELSE new.length_s AND NOT alerted AND NOT instr(new.events, ' 1 ') END;
    SELECT RAISE(ABORT, 'not short') WHERE (new.label IS NOT NULL AND NOT changes()) OR (
        new.pin IS NOT NULL
        AND new.period IS NOT (SELECT used FROM ezthrottle_counts WHERE account = new.account AND label = new.pin)
    );

    UPDATE ezthrottle_segments SET used = used + 1
    WHERE customer = new.customer AND unit = 'requests' AND terms_id = new.terms_id AND (since, number) = (
        SELECT since, number FROM ezthrottle_segments
        WHERE customer = new.customer AND since BETWEEN new.day_starts AND new.now AND unit = 'requests'
        ORDER BY since DESC, number DESC LIMIT 1
    );
    SELECT RAISE(ABORT, 'not short') WHERE new.customer IS NOT NULL AND NOT changes();

    UPDATE answer SET (used, ends) = (
        SELECT used, ends FROM ezthrottle_counts WHERE account = new.account AND label = new.label
    ) WHERE position = new.position;
    INSERT INTO swap SELECT new.swapped, new.state_before, new.state_after, new.state_ends WHERE new.swapped IS NOT NULL;
END;
