"""Move the files of versions between peers, in pieces of up to 4 MiB.

How a content (a weight delta, or full weights) is downloaded, in the order of calls:

1. `transfer.fetch` checks what the manifest says of the content, and opens a partial file (`partial.py`) that may hold pieces
   of an earlier attempt.
2. `piece_scheduler.PieceScheduler` decides several times a second which peers to ask what they have (the call `have`), which
   pieces to request from whom (the stream `weights`) and which streams to close. `messages.py` defines both messages.
3. At the other end `serve.PieceServer` reads each piece, checks it and sends it. When `upload_policy.UploadPolicy` says that
   enough peers have the piece or are getting it, we are referred to these peers instead.
4. `transfer` verifies each piece and writes it into the partial file; from then on our own `PieceServer` serves it too.
5. When all pieces are here, the file gets its final name. `recent_uploads.RecentUploads` keeps it from being deleted while
   other peers download it from us.
"""
