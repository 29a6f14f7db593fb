"""`atoll rehearse` tries a script through the faults of a night, in minutes and on one machine.

    command -> conductor -> take (one `atoll run`) -> inside/ (in the script's processes)
                   |
               evidence -> checks and forecast (pure) -> report

Everything happens in a `scratch` folder, on a `mirror` of the user's files.
"""
