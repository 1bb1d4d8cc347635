"""A Python session that the blocks of a page are pasted into: one request a line, one answer a line."""

import ast
import asyncio
import json
import os
import sys
import traceback

answers = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)  # what the code prints is none of ours
names = {"__name__": "documented"}
loop = asyncio.new_event_loop()  # a console's, for an ``await`` outside a function

for request in sys.stdin:
    file, line, source = json.loads(request)
    try:
        # With the page's own lines, so that an error names the place in the page.
        # A reader's file does not have our ``from __future__`` import.
        source = "\n" * (line - 1) + source
        code = compile(source, file, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        result = eval(code, names)
        if result is not None:
            loop.run_until_complete(result)
    except BaseException as error:  # whatever it is, the test reports it
        here = error.__traceback__
        print(
            json.dumps("".join(traceback.format_exception(error.with_traceback(here and here.tb_next)))), file=answers
        )
    else:
        print(json.dumps(""), file=answers)
